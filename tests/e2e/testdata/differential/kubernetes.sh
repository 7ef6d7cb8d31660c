# The commands of kubernetes.yaml. They run on the VM next to the cluster.
# shellcheck shell=bash
set -euo pipefail
. "$DATA/common.sh"

repository=$(realpath "$DATA/../../../..")

install_higuma() {
    helm install higuma deploy/chart -n kuma-system --create-namespace --wait
    await kubectl get mesh default

    cat >mesh.yaml <<END
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata: {name: default}
spec: {mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}}
---
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: {name: all, namespace: kuma-system}
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
---
apiVersion: kuma.io/v1alpha1
kind: MeshHealthCheck
metadata: {name: etcd, namespace: kuma-system}
spec:
  to:
  - targetRef: {kind: MeshService, name: etcd-checked_servers_svc_2379}
    default: {interval: 2s, noTrafficInterval: 2s, failTrafficOnPanic: true, grpc: {}}
END
    await kubectl apply -f mesh.yaml
    kubectl wait --for=condition=Converged --timeout=200s -f mesh.yaml
}

set_tls_mode() { # Permissive or Strict
    object kuma.io/v1alpha1 MeshTLS "metadata: {name: mode}, spec: {rules: [{default: {mode: $1}}]}" |
        kubectl -n servers apply -f -
    kubectl -n servers wait --for=condition=Converged --timeout=200s meshtls/mode
}

# Prints the fields of a pod that runs a function of pods.sh. It uses this machine's programs, which saves building images.
pod() { # function, metadata
    local path name volumes='' mounts='' variables='' count=0
    for path in /usr /lib /lib64 /etc/passwd /etc/group "$repository" "$WORK"; do
        [ -e "$path" ] || continue
        count=$((count + 1))
        volumes+="{name: v$count, hostPath: {path: $path}}, "
        mounts+="{name: v$count, mountPath: $path, readOnly: $([ "$path" = "$WORK" ] && echo false || echo true)}, "
    done
    for name in DATA WORK PROGRAMS SELECTION OUTSIDE; do
        variables+="{name: $name, value: '${!name}'}, "
    done

    tr -d '\n' <<END
metadata: {$2, annotations: {
  kuma.io/direct-access-services: raw_servers_svc_8081,
  traffic.kuma.io/exclude-inbound-ports: '9100',
  traffic.kuma.io/exclude-outbound-ports: '5433,7013,7015',
  traffic.kuma.io/exclude-outbound-ips: $EXCLUDED}},
spec: {terminationGracePeriodSeconds: 90, enableServiceLinks: false,
  dnsConfig: {options: [{name: ndots, value: '2'}]}, volumes: [$volumes], containers: [{
  name: app, image: 'local.test/pause:1', command: [bash, -c, '. \$DATA/pods.sh; $1'],
  env: [$variables {name: SERVER, value: headless.servers}], volumeMounts: [$mounts],
  ports: [{name: http, containerPort: 8080}],
  startupProbe: {exec: {command: [test, -e, /run/ready]}, periodSeconds: 2, timeoutSeconds: 20, failureThreshold: 200}}]}
END
}

object() { # API version, kind, fields
    printf -- '---\n{apiVersion: %s, kind: %s, %s}\n' "$@"
}

workload() { # kind, name, further labels, further fields
    local template
    template=$(pod "run_$2" "labels: {app: $2, $3}")
    object apps/v1 "$1" "metadata: {name: $2}, spec: {selector: {matchLabels: {app: $2}}, template: {$template}, $4}"
}

service() { # name, selector, ports, [further fields]
    object v1 Service "metadata: {name: $1}, spec: {selector: {$2}, ports: [$3], ${4:-}}"
}

servers() {
    workload Deployment applications '' ''
    workload StatefulSet nginx 'pool: mixed' 'replicas: 2, serviceName: headless'
    object v1 Pod "$(pod run_nginx 'name: unmeshed, labels: {app: unmeshed, pool: mixed, kuma.io/sidecar-injection: disabled}')"

    local entry name port protocol
    for entry in web:8080:http raw:8081:tcp h2:8082:http2 redis:6379:tcp websocket:8090:http checksum:7000:tcp \
        postgres:5432:tcp mariadb:3306:tcp etcd:2379:grpc etcd-tcp:2381:tcp tls:8443:tcp \
        hasty:7003:tcp sloppy:7004:http sloppy-tcp:7005:tcp push:7006:http push-tcp:7007:tcp h2-as-http:8096:http \
        closing:7008:http2 closing-tcp:7009:tcp aborting:7010:http sink:7011:tcp tls-as-http:8444:http; do
        IFS=: read -r name port protocol <<<"$entry"
        service "$name" 'app: applications' "{port: $port, appProtocol: $protocol}"
    done
    service dual 'app: applications' '{name: http, port: 80, targetPort: 8443, appProtocol: http},
        {name: https, port: 443, targetPort: 8443, appProtocol: https}'
    service etcd-dual 'app: applications' '{name: http, port: 80, targetPort: 2383, appProtocol: http},
        {name: grpc, port: 2383, appProtocol: grpc}'
    service etcd-checked 'app: applications' '{port: 2379, appProtocol: grpc}'
    service dns 'app: applications' '{name: udp, port: 53, protocol: UDP}, {name: tcp, port: 53}'

    local http='name: http, port: 80, targetPort: http, appProtocol: http'
    local tcp='name: tcp, port: 81, targetPort: 8081'
    service named 'app: nginx' "{$http}"
    service ports 'app: nginx' "{$http}, {$tcp}, {name: console, port: 9001}"
    service headless 'app: nginx' '{port: 8080, appProtocol: http}' 'clusterIP: None'
    service unready 'app: unready' "{$http}" 'publishNotReadyAddresses: true'
    service local 'app: nginx' "{$http}" 'internalTrafficPolicy: Local'
    service close 'app: nginx' "{$http}" 'trafficDistribution: PreferClose'
    service sticky 'app: nginx' "{$http}" 'sessionAffinity: ClientIP'
    service exposed 'app: nginx' "{$http, nodePort: 30080}, {name: excluded, port: 9100, nodePort: 30091}" \
        'type: LoadBalancer, externalIPs: [192.0.2.80]'
    service unmeshed 'app: unmeshed' "{$http}"
    service mixed 'pool: mixed' "{$http}, {$tcp}"
    service empty 'app: none' "{$http}"
    service alias '' '' 'type: ExternalName, externalName: named.servers.svc.cluster.local'
    service manual '' '{port: 80}'
    object discovery.k8s.io/v1 EndpointSlice "metadata: {name: manual, labels: {kubernetes.io/service-name: manual}},
        addressType: IPv4, ports: [{name: '', port: 8080}], endpoints: [{addresses: [$OUTSIDE]}]"
}

# This pod serves, but its readiness gate never opens. A rollout would wait for that.
replace_unready_pod() {
    kubectl -n servers delete pod unready --ignore-not-found --now
    object v1 Pod "$(pod run_nginx 'name: unready, labels: {app: unready}')" |
        sed 's/spec: {/&readinessGates: [{conditionType: never}], /' | kubectl -n servers create -f -
    kubectl -n servers wait pod/unready --for condition=ContainersReady --timeout 300s
}

create_namespace() { # name
    kubectl create namespace "$1"
    await kubectl -n "$1" get serviceaccount default
}

deploy_servers() {
    publish domain servers.svc.cluster.local
    create_namespace servers
    servers | kubectl -n servers create -f -
    kubectl -n servers patch service exposed --subresource status --patch 'status: {loadBalancer: {ingress: [{ip: 192.0.2.81}]}}'
    replace_unready_pod
    kubectl -n servers wait pod/unmeshed --for condition=Ready --timeout 300s
    wait_for_rollout servers
}

deploy_client() {
    create_namespace clients
    workload Deployment client '' '' | kubectl -n clients create -f -
    wait_for_rollout clients
}

wait_for_rollout() { # namespace
    kubectl -n "$1" rollout status deployment,statefulset
    await has_no_terminating_pods "$1"
}

has_no_terminating_pods() { # namespace
    [ -z "$(kubectl -n "$1" get pods --output jsonpath='{..deletionTimestamp}')" ]
}

set_injection() { # namespace, enabled or disabled
    kubectl label namespace "$1" "kuma.io/sidecar-injection=$2" --overwrite
    kubectl -n "$1" rollout restart deployment,statefulset
    if [ "$1" = servers ]; then replace_unready_pod; fi
    wait_for_rollout "$1"
}
