# The steps of docs/guides/kubernetes.md, with the functions of kubernetes.sh.
steps:
- {phase: setup, run: install_higuma; start_outside}
- {phase: setup, run: deploy_servers}
- {phase: without, run: deploy_client; background load outside}

- {phase: joining, run: set_injection clients enabled}
- {phase: joining, run: set_tls_mode Permissive; set_injection servers enabled}

- {phase: inside, run: set_tls_mode Strict}

- {phase: leaving, run: set_tls_mode Permissive; set_injection servers disabled}
- {phase: leaving, run: set_injection clients disabled}

- {phase: afterwards, run: helm uninstall higuma -n kuma-system --wait}
