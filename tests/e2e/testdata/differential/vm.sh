# The commands of vm.yaml. They run in the lab's directory, on $HOST.
# shellcheck shell=bash
set -euo pipefail
. "$DATA/common.sh"

if [ "$HOST" = docker ] && ! has_all_rows; then exit; fi

# The inbounds of each host, as SERVICE:PORT:PROTOCOL[:FURTHER FIELDS].
declare -A inbounds=(
    [client]='client:8080:http'
    [member]='pool:8084:tcp'
    [docker]='published:8080:http container:8081:http:"serviceAddress":"172.30.0.2"'
    [server]='web:8080:http raw:8081:tcp h2:8082:http2 pool:8084:tcp redis:6379:tcp websocket:8090:http checksum:7000:tcp untracked:8091:tcp stopped:8092:http'
)
if has_all_rows; then
    inbounds[server]+=' postgres:5432:tcp mariadb:3306:tcp etcd:2379:grpc etcd-tcp:2381:tcp tls:8443:tcp dns:53:tcp'
    inbounds[server]+=' hasty:7003:tcp sloppy:7004:http sloppy-tcp:7005:tcp push:7006:http push-tcp:7007:tcp h2-as-http:8096:http'
    inbounds[server]+=' closing:7008:http2 closing-tcp:7009:tcp aborting:7010:http sink:7011:tcp tls-as-http:8444:http'
fi

# The remedies of workloads.yaml.
exclusions=(--exclude-inbound-ports 82,7002,8093,8095,9100 --exclude-outbound-ports 5433,7013,7015,9100 --exclude-outbound-networks "$EXCLUDED,127.0.0.56")

higuma() {
    HOME=$PWD XDG_CONFIG_HOME=$PWD "$HIGUMA" "$@"
}

apply_mesh() { # mTLS mode
    local mtls=''
    if [ "$SECURITY" = Mtls ]; then
        mtls="mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin, mode: $1}]}"
    fi

    higuma apply --yes --wait --timeout 100s -f - <<END
type: Mesh
name: default
$mtls
---
type: MeshTrafficPermission
name: all
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
---
type: ExternalService
name: declared
tags: {kuma.io/service: declared}
networking: {address: declared.corp.test:8080}
---
type: ExternalService
name: resolved
tags: {kuma.io/service: resolved}
networking: {address: resolved.corp.test:8080, disableHostDNSEntry: true}
END
}

set_up_outside() {
    publish domain corp.test
    background serve_slow_dns
    background serve_dns --local=/test/ --server=/slow.test/127.0.0.1#5353 --address="/corp.test/$SERVER" \
        --address="/published.corp.test/container.corp.test/$DOCKER"
    start_outside
    # The ports on which only this host runs the application.
    iptables -t nat -A OUTPUT -d "$OUTSIDE" -p tcp --dport 8092:8093 -j DNAT --to-destination :8080
    await is_listening 53
    apply_mesh PERMISSIVE
}

set_up_client() {
    ip address add "$SECONDARY" dev lo
    printf 'nameserver %s\n' 127.0.0.{53,55,56} >/etc/resolv.conf
    background serve_dns --listen-address=127.0.0.53 --server="$OUTSIDE"
    background serve_dns --listen-address=127.0.0.{54,55,56} --address=/own.test/192.0.2.54
    background serve_http
    await lookup web.corp.test
    await lookup @127.0.0.54 own.test

    nft -f - <<END
table inet firewall {
    chain input {
        type filter hook input priority filter; policy drop;
        iif lo accept
        ct state established,related accept
    }
    chain untracked_input {
        type filter hook prerouting priority raw;
        iif lo notrack
    }
    chain untracked_output {
        type filter hook output priority raw;
        oif lo notrack
    }
    chain translate {
        type nat hook output priority -100;
        # Even without the mesh, the kernel loses some translated connections to a port that is also called directly.
        meta skuid 0 tcp dport 18080 dnat ip to $OUTSIDE:8083
    }
    chain output {
        type filter hook output priority filter; policy drop;
        meta skuid 1235 ip daddr 240.0.0.0/4 meta l4proto tcp reject with tcp reset
        oif lo accept
        ct state established,related accept
        meta skuid { 1234, 1235 } meta l4proto tcp reject with tcp reset
        tcp dport 8086 reject with tcp reset
        tcp dport 8088 meta skuid != 0 reject with tcp reset
        tcp dport 8089 meta skuid != { 0, 5678 } reject with tcp reset
        ip daddr 10.77.0.0/16 th dport < 10000 accept
    }
}
END
    nft --stateless list ruleset >"$WORK/$HOST.rules"
}

set_up_server() {
    background serve_applications
    for port in 8094 8095; do
        background socat "TCP-LISTEN:$port,fork,so-bindtodevice=eth0" TCP:127.0.0.1:8080
    done
    wait_for_applications
    await is_listening 8094 8095

    iptables-restore <<END
*filter
:INPUT DROP
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A INPUT -p tcp --dport 8091 -m conntrack --ctstate UNTRACKED -j ACCEPT
-A INPUT -p tcp --dport 8091 -j REJECT --reject-with tcp-reset
-A INPUT -p tcp --dport 8085 -j REJECT --reject-with tcp-reset
-A INPUT -p tcp -m multiport --dports 53,2379,2381,3306,5432,6379,7000:7011,8080:8096,8443:8444,9100 -j ACCEPT
-A INPUT -p udp -m multiport --dports 53,7001 -j ACCEPT
COMMIT
*nat
-A PREROUTING -p tcp -m multiport --dports 81,82 -j REDIRECT --to-ports 8080
COMMIT
*raw
-A PREROUTING -p tcp -m multiport --dports 8081,8091 -j NOTRACK
-A OUTPUT -p tcp -m multiport --sports 8081,8091 -j NOTRACK
COMMIT
END
    nft -f - <<END
table inet firewall {
    chain prerouting {
        type filter hook prerouting priority filter; policy drop;
        iif lo accept
        ct state established,related accept
        tcp dport 8087 reject with tcp reset
        th dport < 10000 accept
    }
}
END
    nft --stateless list ruleset >"$WORK/$HOST.rules"
}

set_up_docker() {
    export DOCKER_HOST=unix://$WORK/docker.sock
    echo '{}' >"$WORK/docker.json"
    background dockerd --host "$DOCKER_HOST" --config-file "$WORK/docker.json" --data-root /run/data \
        --storage-driver vfs --bip 172.30.0.1/24 --exec-opt native.cgroupdriver=cgroupfs
    await docker version

    mkdir "$WORK/image"
    cp "$(command -v busybox)" "$WORK/image"
    echo container >"$WORK/image/index.html"
    printf '%s\n' '#!/busybox sh' 'echo; echo "$REMOTE_ADDR"' | install -D /dev/stdin "$WORK/image/cgi-bin/client"
    tar -C "$WORK/image" -c . | docker import - httpd
    docker run --detach --name httpd --publish 8080:8081 --publish 8081:8081 --publish 9100:8081 \
        --publish 9101:8081 httpd /busybox httpd -f -p 8081
    iptables -I DOCKER-USER -p tcp -m conntrack --ctorigdstport 9101 -j REJECT --reject-with tcp-reset
    await http "$DOCKER:8080"
}

set_up_member() {
    background serve_http
    prepare_to_join
    join
    await http --fail pool.mesh
}

dataplane() {
    local inbound service port protocol fields address=${HOST^^}
    cat <<END
type: Dataplane
mesh: default
name: $HOST
networking:
  address: ${!address}
  transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}
  inbound:
END
    for inbound in ${inbounds[$HOST]}; do
        IFS=: read -r service port protocol fields <<<"$inbound"
        echo "  - {port: $port, tags: {kuma.io/service: $service, kuma.io/protocol: $protocol}, $fields}"
    done
}

install_rules() { # flags...
    higuma install transparent-proxy --proxy-user 5678 --no-persist "${exclusions[@]}" "$@"
}

prepare_to_join() {
    install_rules --standby
    dataplane >"proxies/$HOST.yaml"
    setpriv --reuid 5678 --inh-caps +dac_override --ambient-caps +dac_override \
        "$HIGUMA" dp run --dataplane-file "proxies/$HOST.yaml" --dataplane-token-file "proxies/$HOST.token" \
        --cp "$OUTSIDE:5678" --tls-ca pki/ca.pem --work-dir proxies --concurrency 1 \
        --admin 127.0.0.1:9901 &>"$WORK/logs/$HOST-proxy" &
    echo $! >"$WORK/$HOST.pid"

    # The server stays on standby for a step, in which the mesh must not call it.
    if [ "$HOST" = server ]; then await grep 'not redirected yet' "$WORK/logs/$HOST-proxy"; fi
}

join() {
    install_rules --wait
    await http --fail 127.0.0.1:5680/ready
}

use_mesh_names() {
    await http --fail web.mesh
    if has_all_rows; then await http --fail published.mesh; fi
    publish domain mesh
}

pool_reaches_server() {
    http pool.mesh/address | grep -Fx "$SERVER"
}

# A retry would hide a call to the server while its traffic is not redirected.
pool_had_no_failed_attempt() {
    http '127.0.0.1:9901/stats?filter=cluster.pool.upstream_cx_connect_fail' | tee /dev/stderr | grep ': 0$'
}

leave() {
    kill "$(<"$WORK/$HOST.pid")"
    higuma uninstall transparent-proxy --wait
}
