# The workloads of the differential tests. See tests/e2e/differential/table.rs for the fields, and
# nginx.conf for the ports. After changing a difference, run `make generate`.
#
# Services are called as NAME.$DOMAIN. On VMs, that domain changes to `mesh` and back.

# HTTP

- name: http
  sample: true
  pace: fast
  call: http web.$DOMAIN:8080
  expect: hello

- name: http-1.0
  call: http --http1.0 web.$DOMAIN:8080
  expect: hello

- name: http-2
  call: http --http2-prior-knowledge --write-out '%{http_version}' h2.$DOMAIN:8082
  expect: hello 2

- name: http-keep-alive
  call: http "web.$DOMAIN:8080/?[1-3]"
  expect: hello hello hello

- name: http-error
  call: http --write-out '%{http_code}' web.$DOMAIN:8080/error
  expect: own error 503

- name: http-unnormalized-path
  call: http --path-as-is "web.$DOMAIN:8080/uri//a/../b%2Fc?d=%20"
  expect: /uri//a/../b%2Fc?d=%20

- name: http-compressed-download
  call: http --compressed web.$DOMAIN:8080/large | cksum
  expect: 3581800518 1288895

- name: http-range
  call: http --range 2-5 --write-out '%{http_code}' web.$DOMAIN:8080/large
  expect: 2 3 206

- name: http-chunked-upload
  call: seq 20000 | http --upload-file - --write-out 'status %{http_code}' web.$DOMAIN:8080/upload$SRANDOM
  expect: status 201

- name: https
  call: http --cacert $WORK/server.crt --connect-to ::tls.$DOMAIN:8443 https://server
  expect: hello

- name: https-on-port-shared-with-http
  only: kubernetes
  call: http --cacert $WORK/server.crt --connect-to ::dual.$DOMAIN:443 https://server
  expect: hello

- name: websocket
  sample: true
  call: |
    {
      printf '%s\r\n' 'GET / HTTP/1.1' 'Host: websocket' 'Connection: Upgrade' 'Upgrade: websocket' \
        'Sec-WebSocket-Version: 13' 'Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==' '' >&3
      while read -r -t 20 line <&3 && [ "$line" != $'\r' ]; do :; done
      printf '\x81\x85\0\0\0\0hello' >&3
      timeout 20 head -c 7 <&3 | tail -c 5
    } 3<>/dev/tcp/websocket.$DOMAIN/8090
  expect: hello

- name: prometheus
  setup: |
    echo '{global: {scrape_interval: 20s, scrape_timeout: 20s}, scrape_configs: [{job_name: web, file_sd_configs: [{files: [targets.yaml]}]}]}' >/run/prometheus.yaml
    prometheus --config.file /run/prometheus.yaml --storage.tsdb.path /run/prometheus --log.level debug &>>$WORK/logs/prometheus &
    query() { http 127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" | grep -o '"[01]"'; }
  call: |
    echo "[{targets: ['web.$DOMAIN:8080']}]" >/run/targets.new
    mv /run/targets.new /run/targets.yaml
    await query "up{instance='web.$DOMAIN:8080'}" &>/dev/null
    query 'min(min_over_time(up[1h]))'
  expect: '"1"'

# Databases, gRPC and plain sockets

- name: redis
  sample: true
  pace: fast
  call: ping_redis 3<>/dev/tcp/redis.$DOMAIN/6379
  expect: +PONG

- name: redis-pipeline
  sample: true
  call: seq -f 'SET key %g' 1000 | redis-cli -h redis.$DOMAIN --pipe | tail -n 1
  expect: 'errors: 0, replies: 1000'

# Closing with an unread reply resets the connection.
- name: redis-without-reading
  pace: once
  setup: |
    increment() { # key
        printf 'PING\r\n' >&3
        read -r -N 1 _ <&3
        printf 'INCR %s\r\n' $1 >&3
    }
    has_all() { # key
        [ "$(redis-cli -h redis.$DOMAIN get $1)" = 40 ]
    }
  call: |
    local key=$SRANDOM
    for _ in {1..40}; do increment $key 3<>/dev/tcp/redis.$DOMAIN/6379; done
    await has_all $key && echo all
  expect: all

- name: redis-blocking
  call: redis-cli -h redis.$DOMAIN --no-raw blpop empty 1
  expect: (nil)

- name: postgres-transaction
  call: psql -h postgres.$DOMAIN -qtA -c begin -c "create temp table t as select 'row'" -c 'table t' -c commit
  expect: row

- name: postgres-tls
  call: PGSSLMODE=require psql -h postgres.$DOMAIN -tAc 'select version from pg_stat_ssl where pid = pg_backend_pid()'
  expect: TLSv1.3

- name: postgres-copy
  call: psql -h postgres.$DOMAIN -c 'copy (select generate_series(1, 20000)) to stdout' | cksum
  expect: 3231941463 108894

- name: mariadb
  call: mariadb --no-defaults -h mariadb.$DOMAIN -Ne "select 'row'"
  expect: row

- name: etcd-grpc
  call: etcdctl --endpoints etcd.$DOMAIN:2379 --dial-timeout 20s --command-timeout 20s put key value
  expect: OK

# Its MeshHealthCheck fails all calls while no instance is healthy.
- name: etcd-grpc-with-health-check
  only: kubernetes
  call: etcdctl --endpoints etcd-checked.$DOMAIN:2379 --dial-timeout 20s --command-timeout 20s put key value
  expect: OK

- name: http-on-port-shared-with-grpc
  only: kubernetes
  call: http etcd-dual.$DOMAIN/version | grep -o etcdserver
  expect: etcdserver

- name: etcd-grpc-error
  call: etcdctl --endpoints etcd.$DOMAIN:2379 --dial-timeout 20s --command-timeout 20s get key --rev 9999999 |& tail -n 1
  expect: 'Error: etcdserver: mvcc: required revision is a future revision'

- name: etcd-grpc-stream
  call: |
    head -n 3 <(exec timeout 20 etcdctl --endpoints etcd.$DOMAIN:2379 --dial-timeout 20s watch first --rev 1)
    kill $!
  expect: PUT first 1

- name: tcp-half-close
  setup: mkfifo /run/greeted
  call: |
    { echo hello; read </run/greeted; seq 20000; } |
      socat -t 20 - TCP:checksum.$DOMAIN:7000 |
      { read; echo >/run/greeted; cat; }
  expect: 3231941463 108894

- name: dns-server-over-tcp
  call: lookup +tcp @dns.$DOMAIN own.test
  expect: 192.0.2.53

- name: outside-http
  call: http $OUTSIDE:8080
  expect: hello

# Hosts

- name: instance-of-meshed-service
  only: vm
  sample: true
  from: member
  pace: fast
  call: http pool.mesh
  expect: hello

- name: call-from-server
  only: vm
  from: server
  call: http $OUTSIDE:8080 web.$DOMAIN:8080 localhost:8083 $SERVER:8083
  expect: hello hello hello hello

- name: connection-opened-before-joining
  only: vm
  sample: true
  setup: exec 3<>/dev/tcp/$SERVER/6379
  call: ping_redis
  expect: +PONG

- name: dns-server-by-address
  only: vm
  sample: true
  from: member
  call: lookup @$SERVER own.test
  expect: 192.0.2.53

- name: dns-server-beside-local-resolver
  only: vm
  sample: true
  call: lookup @127.0.0.54 own.test; lookup +tcp @127.0.0.54 own.test
  expect: 192.0.2.54 192.0.2.54

- name: dns-slow-answer
  only: vm
  pace: once
  call: lookup slow.test
  expect: 192.0.2.55

- name: dns-from-one-port
  only: vm
  sample: true
  call: lookup -b 127.0.0.1#5300 web.$DOMAIN | grep -c '^[0-9]'
  expect: '1'

- name: dns-from-port-first-used-inside
  only: vm
  sample: true
  call: |
    if [ $DOMAIN = mesh ]; then port=5301; fi
    lookup -b $CLIENT#${port:-0} @$SERVER own.test
  expect: 192.0.2.53

- name: firewall-blocks-inbound-port
  only: vm
  sample: true
  from: outside
  call: http $SERVER:8085 2>/dev/null; echo exit $?
  expect: exit 7

- name: firewall-blocks-outbound-port
  only: vm
  sample: true
  call: http $OUTSIDE:8086 2>/dev/null; echo exit $?
  expect: exit 7

- name: firewall-blocks-port-before-routing
  only: vm
  sample: true
  from: outside
  call: http $SERVER:8087 2>/dev/null; echo exit $?
  expect: exit 7

- name: docker-firewall-blocks-published-port
  only: vm
  from: outside
  call: or_failed http $DOCKER:9101
  expect: failed

- name: docker-published-port
  only: vm
  call: http published.$DOMAIN:8080
  expect: container

- name: docker-container-address
  only: vm
  call: http container.$DOMAIN:8081
  expect: container

- name: docker-call-from-container
  only: vm
  from: outside
  pace: once
  call: docker --host unix://$WORK/docker.sock exec httpd /busybox wget -qO- $OUTSIDE:8080
  expect: hello

# Services

- {name: service-named-target-port, only: kubernetes, call: http named.$DOMAIN, expect: hello}
- {name: service-short-name, only: kubernetes, call: http named.servers, expect: hello}
- {name: service-several-ports, only: kubernetes, call: 'http ports.$DOMAIN:{80,81}', expect: hello hello}
- {name: service-undeclared-port, only: kubernetes, call: 'http ports.$DOMAIN:9001', expect: hello}
- {name: service-headless, only: kubernetes, call: 'http headless.$DOMAIN:8080', expect: hello}
- {name: service-not-ready-addresses, only: kubernetes, pace: once, call: http unready.$DOMAIN, expect: hello}
- {name: service-external-name, only: kubernetes, call: http alias.$DOMAIN, expect: hello}
- {name: service-without-selector, only: kubernetes, call: http manual.$DOMAIN, expect: hello}
- {name: service-local-traffic, only: kubernetes, call: http local.$DOMAIN, expect: hello}
- {name: service-traffic-distribution, only: kubernetes, call: http close.$DOMAIN, expect: hello}
- {name: service-load-balancer, only: kubernetes, call: http exposed.$DOMAIN, expect: hello}
- {name: service-unmeshed, only: kubernetes, call: http unmeshed.$DOMAIN, expect: hello}
- {name: service-mixed, only: kubernetes, call: 'http mixed.$DOMAIN:{80,81}', expect: hello hello}
- {name: service-dns-over-udp, only: kubernetes, call: lookup @dns.$DOMAIN own.test, expect: 192.0.2.53}

- name: service-mixed-reaches-all
  only: kubernetes
  pace: once
  setup: |
    finds_three_instances() {
        instances=$(http --header 'Connection: close' "mixed.$DOMAIN/instance?[1-60]" | sort -u)
        [ "$(wc -l <<<"$instances")" -ge 3 ]
    }
  # A rollout ends when its last pod is ready, which kube-proxy learns a moment later.
  call: |
    local deadline=$((SECONDS + 10))
    until finds_three_instances || [ "$SECONDS" -ge "$deadline" ]; do :; done
    echo "$instances"
  expect: nginx-0 nginx-1 unmeshed

- name: service-session-affinity
  only: kubernetes
  pace: once
  call: |
    http --header 'Connection: close' "sticky.$DOMAIN/instance?[1-20]" | sort -u | cut -d - -f 1
  expect: nginx

- name: service-without-endpoints
  only: kubernetes
  pace: once
  call: or_failed http empty.$DOMAIN
  expect: failed

- name: api-server
  only: kubernetes
  call: http --insecure https://kubernetes.default/livez/ping | grep -c 'ok\|Forbidden'
  expect: '1'

# Pods

- name: pod-name
  only: kubernetes
  pace: once
  call: http nginx-{0,1}.headless.$DOMAIN:8080/instance
  expect: nginx-0 nginx-1

- name: pod-copied
  only: kubernetes
  from: outside
  pace: once
  setup: . $DATA/pods.sh
  call: |
    kubectl -n clients debug "$(client_pod)" --copy-to copied --container app -- sleep 600 &>/dev/null
    call_from copied
  expect: hello

- name: pod-restored
  only: kubernetes
  from: outside
  pace: once
  setup: . $DATA/pods.sh; back_up_client
  # The backup is one step old, so it also crosses into and out of the mesh.
  call: |
    kubectl create -f /run/backup.json &>/dev/null
    call_from restored
    back_up_client
  expect: hello

# Differences

- name: fallback-to-second-server
  call: or_failed psql -h $OUTSIDE,$OUTSIDE -p 5431,5432 -tAc "select 'row'"
  expect: row
  difference:
    description: >-
      The proxy accepts a connection before it connects to the destination, and closes it if that fails. A client with several
      servers, such as `psql -h A,B`, therefore does not try the next one during a failover.
    output: failed
    remedy: >-
      Exclude the ports of servers outside the mesh, with `--exclude-outbound-ports` or the annotation
      `traffic.kuma.io/exclude-outbound-ports`.
    remedied: psql -h $OUTSIDE,$OUTSIDE -p 5433,5432 -tAc "select 'row'"

- name: fallback-to-second-address
  sample: true
  call: or_failed http --resolve both:8080:$REFUSING,$OUTSIDE both:8080
  expect: hello
  difference:
    description: For the same reason, a client does not try the next address of a host name.
    output: failed
    remedy: >-
      Exclude the addresses of servers outside the mesh, with `--exclude-outbound-networks` or the annotation `traffic.kuma.io/exclude-outbound-ips`.
      For a headless Service in the mesh, have the client retry, or call a Service with a cluster IP.
    remedied: http --resolve both:8080:$EXCLUDED,$OUTSIDE both:8080

- name: fallback-from-stopped-application
  only: vm
  sample: true
  from: outside
  call: or_failed http --fail --resolve both:8092:$SERVER,$OUTSIDE both:8092
  expect: hello
  difference:
    description: >-
      Nor does a caller without a proxy, such as a load balancer, get a refusal from an inbound whose application has stopped.
      It gets the status 503, or its connection is closed.
    output: failed
    remedy: Have it retry those or check health over HTTP, or give it a port that `--exclude-inbound-ports` lists.
    remedied: http --fail --resolve both:8093:$SERVER,$OUTSIDE both:8093

- name: wait-for-port
  call: (exec 3<>/dev/tcp/$REFUSING/8080) 2>/dev/null && echo open || echo closed
  expect: closed
  difference:
    description: A script that waits for a dependency by connecting to its port, as `nc -z` does, ends at once, because the proxy accepts the connection.
    output: open
    remedy: Wait for a response instead, as `curl` and `pg_isready` do.
    remedied: http $REFUSING:8080 2>/dev/null && echo open || echo closed

- name: send-to-unreachable-server
  setup: |
    send_in_time() { # host
        timeout 3 bash -c "echo request >/dev/tcp/$1/8098" 2>/dev/null && echo sent || echo unsent
    }
  call: send_in_time $OUTSIDE
  expect: unsent
  difference:
    description: >-
      A client's connect timeout never expires, so it sends its request even to a server that is unreachable. The proxy keeps trying for 10 s.
      **The server can therefore receive a request after its client has given up,** and a client that expects no reply does not notice a loss.
      Nor can the client avoid an instance that drops its packets. The proxy does, but only if the call outlasts its own connect timeout of 5 s.
    output: sent
    remedy: >-
      Exclude the destination, or make the requests idempotent. For a service, set a `connectionTimeout` in a MeshTimeout that is shorter than
      its callers' timeouts.
    remedied: send_in_time $EXCLUDED

- name: tcp-keepalive
  pace: once
  setup: |
    await_timeout() { # host
        timeout 15 socat -u TCP:$1:8097,keepalive,keepidle=1,keepintvl=1,keepcnt=1 - 2>/dev/null
        if [ $? = 124 ]; then echo waiting; else echo noticed; fi
    }
  call: await_timeout $OUTSIDE
  expect: noticed
  difference:
    description: >-
      An application's TCP keepalive reaches only its proxy, which sends [its own probes](envoy-defaults.md#changed-defaults). **Between
      proxies, a network outage therefore closes TCP connections after about 30 s, and HTTP requests and streams after 7 to 10 s.** The server's
      end stays open for up to 30 s after the outage.
    output: waiting
    remedy: Use the protocol's own timeouts or pings and have clients reconnect, or exclude the destination.
    remedied: await_timeout $EXCLUDED

- name: local-ports
  pace: once
  setup: |
    count_ports() { # port
        read -r -t 20 _ <&3 && ss -Htn state established dst $OUTSIDE:$1 | wc -l
    } 3<>/dev/tcp/$OUTSIDE/$1
  call: count_ports 7012
  expect: '1'
  difference:
    description: >-
      A connection that is passed through takes two local ports, the application's and the proxy's, and each stays in use for a minute if the client closes first.
      **New connections to one server therefore fail from about 235 per second, instead of 470.** A client that resets its connections gets the limit of 470.
    output: '2'
    remedy: Reuse connections, set `net.ipv4.tcp_tw_reuse=1`, or exclude the destination.
    remedied: count_ports 7013

- name: urgent-data
  pace: once
  setup: |
    send_urgent() { # port
        perl -MSocket -e 'send(STDOUT, "before", 0); send(STDOUT, "!", MSG_OOB); send(STDOUT, "after\n", 0)' >&3 &&
            timeout 20 head -n 1 <&3
    } 3<>/dev/tcp/$OUTSIDE/$1
  call: send_urgent 7014
  expect: before!after
  difference:
    description: TCP urgent data is dropped. Telnet, FTP's `ABOR` and Oracle's out-of-band breaks use it.
    output: beforeafter
    remedy: Turn it off, as with Oracle's `DISABLE_OOB=ON`, or exclude the port.
    remedied: send_urgent 7015

- name: shared-connections
  setup: |
    count_connections() { # address
        for _ in {1..8}; do http $1/requests; done | grep -vx 1 >/dev/null && echo shared || echo own
    }
  call: count_connections web.$DOMAIN:8080
  expect: own
  difference:
    description: >-
      The requests of all callers share the connections to an HTTP port. **With NTLM or Negotiate, which authenticate a connection, a caller
      can act as another.** A server that handles one connection at a time hangs, and a POST fails if the server closes its connection just then.
      With HTTP/2, only the clients of one proxy share a connection, and all their requests fail if one makes the server close it.
    output: shared
    remedy: Declare the port's protocol as `tcp`. In a MeshPassthrough, that needs an `IP` or `CIDR` match.
    remedied: count_connections raw.$DOMAIN:8081

- name: server-closes-idle-connection
  pace: once
  setup: |
    wait_for_close() { # host, port
        {
            printf '%s\r\n' 'GET /close HTTP/1.1' 'Host: web' '' >&3
            if timeout 10 cat <&3 >/dev/null; then echo closed; else echo open; fi
        } 3<>/dev/tcp/$1/$2
    }
  call: wait_for_close web.$DOMAIN 8080
  expect: closed
  difference:
    description: >-
      A caller's HTTP connection stays open when the application closes its own. **So a caller without a proxy gets a 503, or the gRPC status UNAVAILABLE, on an idle connection to an
      application that has begun to shut down,** instead of connecting to another instance. So does any caller of a pod's own address, as with a headless Service. In a pod, that affects only connections on which no response begins between its deletion
      and that shutdown. An application's own `Connection: close` is passed on if the response has a `Content-Length` of at most 8 KiB.
    output: open
    remedy: Declare the port's protocol as `tcp` while it has such callers, or have them retry the status 503.
    remedied: wait_for_close raw.$DOMAIN 8081

- name: malformed-response
  call: or_failed http --fail sloppy.$DOMAIN:7004
  expect: hello
  difference:
    description: A response becomes a 502 if it violates HTTP in a way that clients tolerate, such as a repeated `Content-Length` or a 204 with a body.
    output: failed
    remedy: Correct the response, or declare the port's protocol as `tcp`.
    remedied: http --fail sloppy-tcp.$DOMAIN:7005

- name: response-before-the-whole-request
  pace: once
  setup: |
    upload() { # host, port
        {
            printf '%s\r\n' 'POST / HTTP/1.1' 'Host: web' 'Content-Length: 50000000' '' >&3 &&
                timeout 20 head -c 50000000 /dev/zero >&3 && echo sent
        } 3<>/dev/tcp/$1/$2
    }
  call: or_failed upload web.$DOMAIN 8080
  expect: sent
  difference:
    description: >-
      An HTTP/1.1 server that responds before it has read the whole request gets no more of it. **An upload that it acknowledges early is lost,** and
      a client that is still sending can get a reset instead of the response. A request is also cancelled if its client closes without waiting for the response.
    output: failed
    remedy: Declare the port's protocol as `tcp`.
    remedied: upload raw.$DOMAIN 8081

- name: tls-on-http-port
  pace: once
  setup: |
    call_tls() { # host, port
        http --cacert $WORK/server.crt --connect-to ::$1:$2 https://server
    }
  call: or_failed call_tls tls-as-http.$DOMAIN 8444
  expect: hello
  difference:
    description: >-
      A port that is declared as `http`, `http2` or `grpc` accepts no TLS of the application's own, which would evade the port's HTTP policies.
      Callers with sidecars keep that protocol for an hour after a Kubernetes Service has left the mesh.
    output: failed
    remedy: Declare the port's protocol as `tcp`, or as `tls` in an `appProtocol`.
    remedied: call_tls tls.$DOMAIN 8443

- name: server-ends-stream-first
  pace: once
  setup: |
    read_slowly() {
        printf '%s\r\n' 'GET / HTTP/1.1' 'Host: push' 'Connection: Upgrade' 'Upgrade: websocket' '' >&3
        while read -r -t 20 line <&3 && [ "$line" != $'\r' ]; do :; done
        for _ in {1..32}; do
            timeout 20 dd bs=250000 count=1 iflag=fullblock <&3 2>/dev/null
            sleep 0.05
        done
    }
    receive() { # host, port
        if [ "$(read_slowly 3<>/dev/tcp/$1/$2 | wc -c)" -eq 8000000 ]; then echo all; else echo some; fi
    }
  call: receive push.$DOMAIN 7006
  expect: all
  difference:
    description: >-
      **A WebSocket or a bidirectional gRPC stream can lose its last messages if the server ends it before the client has closed its side.** Envoy then
      resets the stream, and discards what it still holds for the client. That happens from about 64 KiB of unread data. The client gets an error.
    output: some
    remedy: >-
      Have a WebSocket server wait for the client's close frame, and a gRPC client close its side once it has sent everything. Or declare the
      port's protocol as `tcp`.
    remedied: receive push-tcp.$DOMAIN 7007

- name: slow-download-before-a-close
  pace: once
  setup: |
    # Small segments keep the kernel's buffers small.
    fetch() { # size, value of the Connection header
        local server=TCP:web.$DOMAIN:8080,shut-none,mss=536,rcvbuf=4096,readbytes=$1 received
        received=$(printf '%s\r\n' 'GET /huge HTTP/1.1' 'Host: web' "Range: bytes=1-$1" "Connection: $2" '' |
            socat -t 60 - "$server" 2>/dev/null | { sleep 4; wc -c; })
        [ "$received" -eq "$1" ] || echo "$1"
    }
    # Only a response whose end waits in the proxy's buffer is affected, so this tries several sizes.
    download() { # value of the Connection header
        local size incomplete
        incomplete=$(for size in {200000..1400000..60000}; do fetch "$size" "$1" & done)
        if [ -z "$incomplete" ]; then echo all; else echo some; fi
    }
  call: download close
  expect: all
  difference:
    description: >-
      **A response to HTTP/1.0 or to `Connection: close`, which Python's `urllib` sends, can lose its end if its client reads slowly.** So can one that an
      unhealthy instance or a terminating pod sends to a caller without a proxy, or to a caller of its own address, because it ends that connection. Envoy closes
      such a connection once it has been unable to write for 1 s. That takes a response that exceeds the sockets' buffers: several megabytes if the client reads less than about 1 MB/s,
      or about 45 KB if the network loses its packets for that second.
    output: some
    remedy: >-
      Declare the port's protocol as `tcp`. Except during a termination, a client that keeps its connections alive avoids it too. Raising Envoy's `delayedCloseTimeout`
      with a patch makes clients wait that long for the end of each WebSocket and of each response that is cut off.
    remedied: download keep-alive

- name: slow-stream-from-a-closing-server
  pace: once
  setup: |
    download() { # host and port
        local received
        received=$(http --max-time 120 --http2-prior-knowledge "$1/huge" 2>/dev/null | read_with_pauses | wc -c)
        if [ "$received" -eq "$HUGE_BYTES" ]; then echo all; else echo some; fi
    }
  call: download closing.$DOMAIN:7008
  expect: all
  difference:
    description: >-
      **A client that is several megabytes behind loses the end of its stream if an HTTP/2 server closes its connection after sending it,** as
      gRPC does in a graceful stop or at its maximum connection age. So does a proxy that drains. Envoy discards what it has received but not yet passed on. The client gets an error.
    output: some
    remedy: Have the client resume the stream, or declare the port's protocol as `tcp`.
    remedied: download closing-tcp.$DOMAIN:7009

- name: aborted-response-to-http-1.0
  pace: once
  setup: |
    fetch() { # flags...
        if http "$@" "aborting.$DOMAIN:7010" &>/dev/null; then echo complete; else echo failed; fi
    }
  call: fetch --http1.0
  expect: failed
  difference:
    description: >-
      **A response without a length looks complete to an HTTP/1.0 client even if it is cut off,** because Envoy closes that client's connection
      instead of resetting it. nginx is such a client by default.
    output: complete
    remedy: Use HTTP/1.1, in nginx with `proxy_http_version 1.1`.
    remedied: fetch --http1.1

- name: server-closes-with-unread-data
  pace: once
  setup: |
    ask() { # request
        local reply
        printf %s $1 >&3 && read -r -t 20 reply <&3 && [ "$reply" = done ]
    }
    replies() { # request
        for _ in {1..40}; do
            ask $1 2>/dev/null 3<>/dev/tcp/hasty.$DOMAIN/7003 || { echo some; return; }
        done
        echo all
    }
  call: replies long
  expect: all
  difference:
    description: A server that closes a TCP connection without reading the whole request resets it. The proxy can then discard its reply.
    output: some
    remedy: Have the server read the request before it closes, or exclude its port.
    remedied: replies 1

- name: upload-to-half-closed-server
  pace: once
  setup: |
    upload() { # half-close or stay-open
        local name=$SRANDOM
        { echo $name 600000 $1; head -c 600000 /dev/zero; } | socat -t 60 - TCP:sink.$DOMAIN:7011 >/dev/null
        upload_verdict $name
    }
  call: upload half-close
  expect: complete
  difference:
    description: >-
      **A TCP upload can lose its end, without an error, if the server closes its sending side before it has read everything,** as `nc -N -l </dev/null` does. Once both
      sides have closed, Envoy discards what the next socket has had no room for.
    output: incomplete
    remedy: Keep the server's side open until it has read the upload, or exclude its port.
    remedied: upload stay-open

- name: aborted-upload
  pace: once
  setup: |
    # Closing with an unread reply resets the connection.
    abort() { # announced length
        local name=$SRANDOM
        {
            printf '%s\n' "$name $1 stay-open" part >&3
            read -r -t 20 -N 1 _ <&3
        } 3<>/dev/tcp/sink.$DOMAIN/7011
        upload_verdict $name
    }
  call: abort unknown
  expect: incomplete
  difference:
    description: >-
      **A TCP stream that is cut off can look complete.** The proxy closes a connection normally if its client resets it, or if a network outage
      outlasts its probes or retransmissions. Passing on resets would discard the last request of every client that closes with an unread reply.
    output: complete
    remedy: Send a length, a checksum or a final message, as most protocols do, or exclude the port.
    remedied: abort 1000

- name: http-2-on-http-port
  call: http --http2-prior-knowledge --fail h2-as-http.$DOMAIN:8096 2>/dev/null || echo failed
  expect: hello
  difference:
    description: A port that is declared as `http` gets all requests as HTTP/1.1, so gRPC fails on it.
    output: failed
    remedy: Declare it as `grpc` or `http2`.
    remedied: http --http2-prior-knowledge h2.$DOMAIN:8082

- name: client-address
  sample: true
  call: http web.$DOMAIN:8080/client | cut -d . -f 1
  expect: '10'
  difference:
    description: >-
      The application sees the clients of an inbound as `127.0.0.6`, or `100::6` over IPv6, at all addresses of a socket that is not bound to one, since strict mTLS could not close
      connections that bypass the proxy. So a rule that admits only their own addresses, as in `pg_hba.conf`, rejects them all, one that trusts 127.0.0.0/8 admits them all, as does the protected mode of recent Redis, and a limit for
      each client applies to all together, and to a pod's probes.
    output: '127'
    remedy: >-
      Admit those as you do remote callers, and trust only `127.0.0.1`. Exclude a port that needs the address, with `--exclude-inbound-ports` or the annotation
      `traffic.kuma.io/exclude-inbound-ports`. It then has no mTLS. On a VM, an excluded port cannot be an inbound, so call it by the host's own name.
      A server at another address of a VM keeps its clients' addresses if its socket is bound to that address.
    remedied: http $SERVER:9100/client | cut -d . -f 1

- name: client-address-in-container
  only: vm
  setup: |
    classify() { if http $1/cgi-bin/client | grep -qF 172.30.0.1; then echo gateway; else echo own; fi; }
  call: classify published.$DOMAIN:8080
  expect: own
  difference:
    description: >-
      An application in a bridged container sees the clients of an inbound as its network's gateway, such as 172.17.0.1.
      **So a rule that trusts its host or its Docker network admits them all.**
    output: gateway
    remedy: Replace that rule with a permission and strict mTLS, or list the published port in `--exclude-inbound-ports`.
    remedied: classify $DOCKER:9100

- name: header-case
  call: http --head web.$DOMAIN:8080 | grep -io content-type
  expect: Content-Type
  difference:
    description: HTTP header names become lowercase, among [other changes](envoy-defaults.md#unchanged-defaults).
    output: content-type
    remedy: Declare the port's protocol as `tcp`.
    remedied: http --head raw.$DOMAIN:8081 | grep -io content-type

- name: unescaped-url
  call: |
    printf 'GET /?\303\274 HTTP/1.0\r\n\r\n' | socat -t 20 - TCP:web.$DOMAIN:8080,shut-none | grep -o 'HTTP/1.. ...' | cut -d ' ' -f 2
  expect: '200'
  difference:
    description: A request is rejected if its URL has bytes outside ASCII that are not percent-encoded.
    output: '400'
    remedy: Encode them, or declare the port's protocol as `tcp`.
    remedied: |
      printf 'GET /?\303\274 HTTP/1.0\r\n\r\n' | socat -t 20 - TCP:raw.$DOMAIN:8081,shut-none | grep -o 'HTTP/1.. ...' | cut -d ' ' -f 2

- name: http-1-on-grpc-port
  call: http --output /dev/null --write-out '%{http_code}' etcd.$DOMAIN:2379/version
  expect: '200'
  difference:
    description: A port that is declared as `grpc` or `http2` gets all requests as HTTP/2. Some servers, such as etcd, then fail those that are not gRPC.
    output: '502'
    remedy: Declare a port that serves both as `tcp`.
    remedied: http --output /dev/null --write-out '%{http_code}' etcd-tcp.$DOMAIN:2381/version

- name: undeclared-port
  sample: true
  call: or_failed http $SERVER:8083
  expect: hello
  difference:
    description: Under strict mTLS, a port that no inbound or Service declares is closed.
    output: failed
    remedy: Declare the port as a service of its own, and call that.
    remedied: http raw.$DOMAIN:8081

- name: caller-without-proxy
  only: vm
  from: outside
  call: or_failed http $DOCKER:8080
  expect: container
  difference:
    description: Strict mTLS rejects callers without a proxy, also on a container's published port.
    output: failed
    remedy: Give them a port that `--exclude-inbound-ports` lists.
    remedied: http $DOCKER:9100

- name: translated-port
  only: vm
  sample: true
  from: outside
  pace: fast
  call: or_failed http $SERVER:81
  expect: hello
  difference:
    description: So it does on a port that the host's own NAT rules forward or redirect, or that its `notrack` rules exempt.
    output: failed
    remedy: List that port in `--exclude-inbound-ports`. Its calls then bypass mTLS, even if they lead to an inbound.
    remedied: http $SERVER:82

- name: call-by-address
  only: vm
  call: or_failed http $SERVER:8080
  expect: hello
  difference:
    description: A call to a host's own name or address is plaintext, which strict mTLS rejects.
    output: failed
    remedy: Call `SERVICE.mesh`.
    remedied: http web.$DOMAIN:8080

- name: untracked-inbound
  only: vm
  sample: true
  call: or_failed http untracked.$DOMAIN:8091
  expect: hello
  difference:
    description: >-
      Connections to an inbound are tracked despite `notrack` rules, so a firewall that accepts them only as untracked, or only
      through a SYN proxy, blocks them.
    output: failed
    remedy: Also accept the port's new and established connections.
    remedied: http raw.$DOMAIN:8081

- name: query-to-second-resolver
  only: vm
  sample: true
  call: lookup @127.0.0.55 own.test
  expect: 192.0.2.54
  difference:
    description: A query to any server in `/etc/resolv.conf` goes to the first that responds, even if the client addresses another, also in pods. Zone transfers from them fail.
    output: ''
    remedy: List that server in `--exclude-outbound-networks` or the annotation `traffic.kuma.io/exclude-outbound-ips`.
    remedied: lookup @127.0.0.56 own.test

- name: firewall-rule-for-user
  only: vm
  sample: true
  call: or_failed http $OUTSIDE:8088
  expect: hello
  difference:
    description: The proxy repeats a connection as its own user, which a firewall rule for the application's user does not allow. Nor do that user's own routes and source NAT apply.
    output: failed
    remedy: Allow the proxy's user too, or list the application's user in `--exclude-users`.
    remedied: http $OUTSIDE:8089

- name: destination-nat-for-user
  only: vm
  sample: true
  call: http $OUTSIDE:18080
  expect: hello

- name: firewall-blocks-user
  only: vm
  sample: true
  setup: |
    call_as() { setpriv --reuid $1 curl -q --silent --noproxy '*' --max-time 20 web.$DOMAIN:8080; }
  call: or_failed call_as 1234
  expect: failed
  difference:
    description: >-
      Mesh names and the host names of ExternalServices resolve to VIPs, which are routed through the loopback interface. **A firewall that accepts
      all loopback traffic lets every local user call them,** as the proxy's user.
    output: hello
    remedy: Before that rule, reject 240.0.0.0/4 for the users who must not.
    remedied: or_failed call_as 1235

- name: bound-source-address
  only: vm
  sample: true
  setup: |
    keeps_address() { http --interface $SECONDARY $OUTSIDE:$1/client | grep -cFx $SECONDARY; }
  call: keeps_address 8080
  expect: '1'
  difference:
    description: It also uses the host's default source address and any port, even if the application has bound others, as NFS does. A socket that is bound to an interface cannot connect.
    output: '0'
    remedy: Exclude the destination, with `--exclude-outbound-ports` or `--exclude-outbound-networks`.
    remedied: keeps_address 9100

- name: listener-bound-to-interface
  only: vm
  sample: true
  from: outside
  call: or_failed http $SERVER:8094
  expect: hello
  difference:
    description: The proxy calls applications through the loopback interface, so it cannot reach a socket that is bound to another, as with systemd's `BindToDevice`.
    output: failed
    remedy: Bind the socket to an address instead, or list its port in `--exclude-inbound-ports`.
    remedied: http $SERVER:8095

- name: immediate-half-close
  only: vm
  call: socat -t 20 - TCP:checksum.$DOMAIN:7000 </dev/null 2>/dev/null
  expect: 4294967295 0
  difference:
    description: >-
      In permissive mode, a plaintext connection is dropped if its client closes its side before it has sent five bytes. One that sends more and closes at once
      loses it only if the proxy takes more than 200 ms to accept it, or if the kernel cannot rewrite packets. Such a client has to repeat its FIN,
      which delays it by 200 ms. Its own firewall then forgets the connection if its `nf_conntrack_tcp_timeout_time_wait` is 30 s or less, and the reply takes longer. The same applies to pods.
    output: ''
    remedy: List the port in `--exclude-inbound-ports`, or in the annotation `traffic.kuma.io/exclude-inbound-ports`, while it has such callers.
    remedied: socat -t 20 - TCP:$SERVER:7002 </dev/null

- name: udp-by-mesh-name
  only: vm
  setup: |
    echo_udp() { echo hello >&3 && timeout $2 head -n 1 <&3; } 3<>/dev/udp/$1/7001
  call: or_failed echo_udp web.$DOMAIN 5
  expect: hello
  difference:
    description: Mesh names carry only TCP.
    output: failed
    remedy: Send UDP to the host's own address, or to a name that no ExternalService has.
    remedied: echo_udp $SERVER 20

- name: host-of-an-external-service
  only: vm
  setup: |
    compare_address() { if [ "$(lookup $1)" = $SERVER ]; then echo own; else echo other; fi; }
  call: compare_address declared.corp.test
  expect: own
  difference:
    description: >-
      The host name of an ExternalService resolves to a VIP, also in pods. **UDP to that name does not reach that host, bridged containers cannot call it, and access rules with it no longer match it,** as in
      `pg_hba.conf` or a reloaded firewall. All its TCP ports go through the proxy, even if they or the host's address are excluded.
    output: other
    remedy: Set `disableHostDNSEntry` in every ExternalService with that host, and call each as `SERVICE.mesh`.
    remedied: compare_address resolved.corp.test

- name: connection-opened-inside
  only: vm
  setup: |
    connect() { exec 3<>/dev/tcp/redis.$DOMAIN/6379; }
    connect_once_inside() { if [[ $DOMAIN = mesh && ! $is_inside ]]; then is_inside=1; connect; fi; }
    connect
  call: connect_once_inside; ping_redis 2>/dev/null || { echo closed; connect; }
  expect: +PONG
  difference:
    description: A connection through a proxy closes when that proxy stops, after its `--drain-time`.
    output: closed
    remedy: Have clients reconnect and retry, as for a restart of the server.
    remedied: connect_once_inside; ping_redis 2>/dev/null || { connect; ping_redis; }

- name: node-port
  only: kubernetes
  from: outside
  call: or_failed http $NODE_IP:30080
  expect: hello
  difference:
    description: Strict mTLS rejects callers without a proxy, also through a node port or a load balancer.
    output: failed
    remedy: Give them a port that the annotation `traffic.kuma.io/exclude-inbound-ports` lists.
    remedied: http $NODE_IP:30091

- name: service-load-balancer-address
  only: kubernetes
  call: or_failed http 192.0.2.81
  expect: hello
  difference:
    description: A pod's call to the address of a Service's load balancer is plaintext, which strict mTLS rejects.
    output: failed
    remedy: Call the Service's name.
    remedied: http exposed.$DOMAIN

- name: service-external-ip
  only: kubernetes
  call: or_failed http 192.0.2.80
  expect: hello
  difference:
    description: So is a call to one of a Service's `externalIPs`.
    output: failed
    remedy: Call the Service's name.
    remedied: http exposed.$DOMAIN

- name: pod-address
  only: kubernetes
  pace: once
  call: or_failed http $(http web.$DOMAIN:8080/address):8080
  expect: hello
  difference:
    description: So is a call to a pod's address, unless it belongs to a headless Service or a StatefulSet, or the caller is a gateway.
    output: failed
    remedy: List the service in the caller's annotation `kuma.io/direct-access-services`.
    remedied: http $(http raw.$DOMAIN:8081/address):8081
