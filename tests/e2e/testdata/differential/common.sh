# The servers and the load generator of the differential tests, for VMs and pods alike.
# shellcheck shell=bash

export PATH=$PROGRAMS:$PATH PGCONNECT_TIMEOUT=20 PGUSER=app PGDATABASE=postgres PGSSLMODE=disable

# Two further addresses of the host outside the mesh, which refuse connections. The second bypasses the proxy.
REFUSING=${OUTSIDE%.*}.201
EXCLUDED=${OUTSIDE%.*}.202
# A further address of the VM with the callers.
SECONDARY=${OUTSIDE%.*}.203
# More than the kernel and two proxies buffer together.
HUGE_BYTES=24000000

await() { # command...
    local deadline=$((SECONDS + 240))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.5
    done
}

has_all_rows() {
    [ "$SELECTION" = All ]
}

# Replaces a shared file in one step.
publish() { # file, value
    echo "$2" >"$WORK/$1.new"
    mv "$WORK/$1.new" "$WORK/$1"
}

# Runs a function in the background with a private /run, until the test ends. Its PID namespace
# also ends the servers that detach or rename themselves.
background() { # function, arguments...
    unshare --pid --kill-child --mount-proc bash -c '
        . "$DATA/common.sh"
        resolver=$(</etc/resolv.conf)
        mount -t tmpfs tmpfs /run
        # The file may be a link into /run.
        [ -e /etc/resolv.conf ] || install -D <(echo "$resolver") "$(realpath -m /etc/resolv.conf)"
        "$@" &
        while read -r period <"$WORK/period" && [ "$period" != end ]; do sleep 1; done
    ' - "$@" &>>"$WORK/logs/$HOST-$1" &
}

is_listening() { # ports...
    local port
    for port; do
        ss -Hltn "sport = $port" | grep -q . || return 1
    done
}

# Servers

serve_http() {
    mkdir -p /run/nginx
    seq 200000 >/run/nginx/large
    truncate -s "$HUGE_BYTES" /run/nginx/huge
    nginx -e stderr -p /run/nginx -c "$DATA/nginx.conf" &
}

serve_dns() { # flags...
    dnsmasq --no-daemon --no-resolv --no-hosts --conf-file= --bind-interfaces "$@" &
}

serve_slow_dns() {
    serve_dns --port 5354 --address=/slow.test/192.0.2.55
    socat -t 10 UDP-RECVFROM:5353,fork SYSTEM:"'sleep 3; socat -t 5 - UDP:127.0.0.1:5354'" &
}

serve_postgres() {
    local programs
    programs=$(dirname "$(realpath "$(command -v postgres)")")
    local as_nobody=(setpriv --reuid nobody --inh-caps +dac_override --ambient-caps +dac_override)

    install -d -m 700 -o nobody /run/postgres
    "${as_nobody[@]}" "$programs/initdb" --auth trust --username app --no-locale --no-sync /run/postgres
    echo 'host all all all trust' >>/run/postgres/pg_hba.conf
    install -m 600 -o nobody "$WORK"/server.{crt,key} /run/postgres
    "${as_nobody[@]}" "$programs/postgres" -D /run/postgres -h 0.0.0.0 -k '' -F -l &
}

serve_applications() {
    serve_http
    serve_dns --address=/own.test/192.0.2.53
    (exec -a redis-server redis-check-rdb --protected-mode no --save '') &
    websocketd --port 8090 --loglevel error cat &
    for port in 7000 7002; do
        socat -t 20 "TCP-LISTEN:$port,fork,backlog=64" SYSTEM:'read greeting; echo; cksum' &
    done
    socat -t 5 UDP-RECVFROM:7001,fork EXEC:'head -n 1' &
    has_all_rows || return 0

    socat TCP-LISTEN:7003,fork,backlog=64 SYSTEM:'dd bs=1 count=1 >/dev/null 2>&1; echo done',nofork &
    for port in 7004 7005; do
        socat "TCP-LISTEN:$port,fork,backlog=64" EXEC:"bash $DATA/repeat-header.sh" &
    done
    for port in 7006 7007; do
        socat "TCP-LISTEN:$port,fork,backlog=64" EXEC:"bash $DATA/send-and-close.sh",nofork &
    done
    socat TCP-LISTEN:7010,fork,backlog=64 EXEC:"bash $DATA/abort-response.sh" &
    # Small segments keep the kernel's buffers small.
    socat TCP-LISTEN:7011,fork,backlog=64,mss=536,rcvbuf=4096 EXEC:"bash $DATA/receive-upload.sh",nofork &
    mkdir /run/mariadb
    mariadbd --no-defaults --user root --datadir /run/mariadb --socket /run/mariadb/socket \
        --skip-grant-tables --skip-name-resolve --skip-innodb --default-storage-engine MyISAM &
    etcd --data-dir /run/etcd --listen-client-urls http://0.0.0.0:2379,http://0.0.0.0:2381,http://0.0.0.0:2383 \
        --advertise-client-urls http://etcd:2379 &
    for port in 8443 8444; do
        socat "OPENSSL-LISTEN:$port,fork,verify=0,cert=$WORK/server.crt,key=$WORK/server.key" TCP:127.0.0.1:8080 &
    done
    serve_postgres
}

wait_for_applications() {
    await is_listening 53 6379 7000 7002 8080 8090
    has_all_rows || return 0

    await is_listening 3306 7003 7004 7005 7006 7007 7010 7011 8443 8444
    await etcdctl put first 1
    await psql -h 127.0.0.1 -c ''
}

# The servers that never join the mesh.
serve_outside() {
    serve_http
    has_all_rows || return 0

    for port in 7012 7013; do
        socat "TCP-LISTEN:$port,fork" SYSTEM:'echo; cat' &
    done
    for port in 7014 7015; do
        socat "TCP-LISTEN:$port,fork,oobinline" EXEC:'head -n 1' &
    done
    serve_postgres
}

start_outside() {
    local address
    for address in "$REFUSING" "$EXCLUDED"; do
        ip address add "$address" dev lo
        iptables -A INPUT -d "$address" -p tcp -j REJECT --reject-with tcp-reset
    done

    # This port completes a handshake, and is then silent.
    iptables -I INPUT -p tcp --dport 8097 -j DROP
    iptables -I INPUT -p tcp --dport 8097 --syn -j ACCEPT
    # This one never answers.
    iptables -I INPUT -p tcp --dport 8098 -j DROP

    if has_all_rows; then
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=server \
            -keyout "$WORK/server.key" -out "$WORK/server.crt"
    fi

    background serve_outside
    await is_listening 8080
    if has_all_rows; then await psql -h 127.0.0.1 -c ''; fi
}

# Clients

http() {
    curl --silent --show-error --noproxy '*' --max-time 20 "$@"
}

lookup() {
    dig +short +tries=1 +time=20 "$@"
}

# Prints one word for any failure, whose details depend on timing.
or_failed() { # command...
    "$@" 2>/dev/null || echo failed
}

# Copies its input in parts, and pauses for more than a second after each.
read_with_pauses() {
    for _ in {1..8}; do
        dd bs=$((HUGE_BYTES / 8)) count=1 iflag=fullblock 2>/dev/null
        sleep 1.5
    done
}

# Prints the verdict of receive-upload.sh once it has one.
upload_verdict() { # name
    await test -e "$WORK/upload-$1" && cat "$WORK/upload-$1"
}

# Sends PING on descriptor 3. It starts no process, so it can be called often.
ping_redis() {
    local reply
    echo PING >&3 && read -r -t 20 reply <&3 && echo "$reply"
}

# Makes a row's call again and again, and records each result.
repeat_call() { # script
    local name=${1##*/} pace period previous='' words idle next_call=0
    local output=/run/$name.output
    trap '' PIPE
    # Reading from this pipe pauses without starting a process.
    exec {idle}<> <(:)
    read -r DOMAIN <"$WORK/domain"
    # shellcheck source=/dev/null
    . "$1"
    local pause=0.25
    if [ "$pace" = Fast ]; then pause=0.05; fi

    while read -r period <"$WORK/period" && [ "$period" != end ] && [ ! -e /run/stop ]; do
        if is_due; then
            read -r DOMAIN <"$WORK/domain"
            call &>"$output"
            IFS=$' \t\r\n' read -r -d '' -a words <"$output"
            printf '%s\t%.300s\n' "$period" "${words[*]}" >>"$WORK/results/$name"
            previous=$period
            next_call=$((SECONDS + 2 + RANDOM % 3))
        fi
        read -r -t "$pause" -u "$idle"
    done
}

is_due() {
    [[ $period = *after && $period != "$previous" ]] && return
    case $pace in
        Fast) true ;;
        Steady) [ "$SECONDS" -ge "$next_call" ] ;;
        Once) false ;;
    esac
}

load() { # caller
    local script
    for script in "$WORK/calls/$1"/*; do
        [ -e "$script" ] || continue
        repeat_call "$script" &
    done
    wait
}
