# The steps of docs/guides/transparent-proxy.md, with the functions of vm.sh.
#
#   outside  the zone, the name server, and servers and callers that never join
#   client   callers, with a local resolver and a firewall that drops by default in both directions
#   server   the applications, with a firewall that drops by default
#   docker   containers with published ports; not in the sample
#   member   stays in the mesh, and calls a service that it shares with `server`
hosts: [client, server, docker, member]
steps:
- {phase: setup, run: set_up_outside}
- {phase: setup, hosts: [client, server, docker, member], run: set_up_$HOST}
- {phase: without, hosts: [client, server, member, outside], run: background load $HOST}

- {phase: joining, hosts: [server, docker], run: prepare_to_join}
- {phase: joining, hosts: [server, docker], run: join}
- {phase: joining, hosts: [client], run: prepare_to_join; join}
- {phase: joining, hosts: [client], run: use_mesh_names}

- {phase: inside, run: apply_mesh STRICT}
- {phase: inside, hosts: [member], run: await pool_reaches_server}

- {phase: leaving, run: apply_mesh PERMISSIVE; publish domain corp.test}
- {phase: leaving, hosts: [server, docker], run: leave}
- {phase: leaving, hosts: [client], run: leave}

- {phase: afterwards, hosts: [client, server], run: nft --stateless list ruleset | diff $WORK/$HOST.rules -}
- {phase: afterwards, hosts: [member], run: pool_had_no_failed_attempt}
