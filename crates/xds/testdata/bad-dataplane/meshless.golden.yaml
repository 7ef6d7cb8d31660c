problems:
- "Dataplane meshless of mesh nowhere: mesh \"nowhere\" not found: nothing to configure"
