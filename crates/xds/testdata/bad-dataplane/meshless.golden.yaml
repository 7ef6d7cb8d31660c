problems:
- "Dataplane meshless of mesh nowhere: its mesh \"nowhere\" is not known here: nothing to configure"
