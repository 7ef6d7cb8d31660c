#!/usr/bin/env python3
"""A fake of Kuma 2.14 in universal mode, for the tests of `higuma migrate`.

  fake.py cp ADDRESS ZONE...   Serves the REST APIs. With several zones, the first port is the global's.
  fake.py kuma-dp run ...      Runs a real Envoy with Kuma's TLS settings and certificate profile.
  fake.py kumactl export ...   Prints the resources of the first API.
  fake.py token ID             Prints a dataplane token for any proxy of the mesh.

Files are in $KUMA_DIR. The API follows recordings of a real Kuma: pages, computed labels, errors and
the draining of a proxy. Endpoints reach Envoy through files instead of xDS, and its RBAC rules
are fixed. Unlike in a default Kuma, no call is retried, so that no failure is hidden.

Only for tests, `PUT /_fault/NAME` corrupts a zone's Dataplane lists, and `GET /_stats` counts requests.
"""

import base64
import collections
import http.server
import json
import os
import pathlib
import signal
import ssl
import subprocess
import sys
import threading
import time
import urllib.parse
import urllib.request

DIR = pathlib.Path(os.environ["KUMA_DIR"]).resolve()
MESH, TOKEN = "shop", "kuma-admin-token"
HTTP_PORT, INGRESS_PORT, ADMIN_PORT = 6600, 6700, 9901
TYPES = {
    "meshes": "Mesh", "dataplanes": "Dataplane", "secrets": "Secret", "globalsecrets": "GlobalSecret", "zones": "Zone",
    "meshtrafficpermissions": "MeshTrafficPermission", "meshtimeouts": "MeshTimeout", "meshretries": "MeshRetry",
}
# The callers of each service, as MeshSubset tags.
CALLERS = {"api": {"kuma.io/service": "web"}, "db": {"kuma.io/zone": "east", "team": "shop"}}
SERVICE, PROTOCOL, ZONE = "kuma.io/service", "kuma.io/protocol", "kuma.io/zone"


def openssl(args, data=None):
    return subprocess.run(["openssl", *args.split()], cwd=DIR, input=data, check=True, capture_output=True).stdout


def write(name, value):
    (DIR / f"{name}.new").write_text(json.dumps(value))
    (DIR / f"{name}.new").rename(DIR / name)


def is_ready(inbound):
    return inbound.get("state", "Ready") == "Ready" and inbound.get("health", {"ready": True}).get("ready")


def error(status, title, detail):
    return status, {"type": "/std-errors", "status": status, "title": title, "detail": detail, "details": detail}


class Kuma:
    def __init__(self, address, zones):
        self.address, self.zones, self.is_federated = address, zones, len(zones) > 1
        # By (zone or None, path, mesh, name).
        self.store, self.lock = {}, threading.Lock()
        self.faults, self.stats = {}, collections.Counter()
        for key in ("ca", "token", "https"):
            openssl(f"genrsa -traditional -out {key}-key.pem 2048")
        (DIR / "empty.cnf").write_text("[req]\ndistinguished_name=dn\n[dn]\n")
        ca = "req -config empty.cnf -x509 -days 3650 -addext basicConstraints=critical,CA:TRUE -addext subjectKeyIdentifier=hash"
        openssl(f"{ca} -key ca-key.pem -out ca.pem -set_serial 0 -subj /O=Kuma/OU=Mesh/CN={MESH} "
                f"-addext keyUsage=critical,keyCertSign,cRLSign -addext subjectAltName=URI:spiffe://{MESH}")
        openssl(f"{ca} -key https-key.pem -out https.pem -subj /CN=kuma -addext subjectAltName=DNS:localhost")
        (DIR / "admin.token").touch(mode=0o600)
        (DIR / "admin.token").write_text(TOKEN)
        self.put(None, "meshes", "", MESH, {"mtls": {"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]}})
        for name, file in [(f"{MESH}.ca-builtin-cert-ca-1", "ca"), (f"{MESH}.ca-builtin-key-ca-1", "ca-key"),
                           (f"dataplane-token-signing-key-{MESH}-1", "token-key")]:
            self.put(None, "secrets", MESH, name, {"data": base64.b64encode((DIR / f"{file}.pem").read_bytes()).decode()})
        for service, tags in CALLERS.items():
            sources = [{"targetRef": {"kind": "MeshSubset", "tags": tags}, "default": {"action": "Allow"}}]
            spec = {"targetRef": {"kind": "MeshSubset", "tags": {SERVICE: service}}, "from": sources}
            # In a multi-zone deployment, the last zone has a policy of its own.
            owner = zones[-1] if self.is_federated and service == "db" else None
            self.put(owner, "meshtrafficpermissions", MESH, f"to-{service}", {"spec": spec})
        for zone in zones:
            self.put(None, "zones", "", zone, {"enabled": True})

    def put(self, zone, path, mesh, name, body):
        labels = {**body.get("labels", {}), **({"kuma.io/mesh": mesh} if mesh else {})}
        if zone:
            labels.update({"kuma.io/env": "universal", "kuma.io/origin": "zone", ZONE: zone})
        if path == "dataplanes":
            labels["kuma.io/proxy-type"] = "sidecar"
            for inbound in body["networking"].get("inbound", []):
                inbound["tags"][ZONE] = zone
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        meta = {"type": TYPES[path], "name": name, "creationTime": now, "modificationTime": now, "labels": labels}
        self.store[zone, path, mesh, name] = {**body, **meta, **({"mesh": mesh} if mesh else {})}

    def view(self, zone, path):
        """Returns what one control plane lists. The copies of synced resources have a hash in their names."""
        items = []
        for (owner, kind, _, name), item in sorted(self.store.items(), key=lambda entry: entry[0][2:]):
            if kind != path or zone and owner not in (None, zone) or self.is_federated and zone and path == "zones":
                continue
            if self.is_federated and owner != zone:
                item = {**item, "labels": {"kuma.io/origin": "global", **item["labels"]}}
                if path not in ("meshes", "secrets", "globalsecrets"):
                    item["name"], item["labels"]["kuma.io/display-name"] = f"{name}-2v45z589dwxcvb2w", name
            items.append(item)
        return items

    def page(self, zone, path, query):
        items, fault = self.view(zone, path), self.faults.get(zone) if path == "dataplanes" else None
        offset, size = int(query.get("offset", 0)), int(query.get("size", 100))
        total = len(items)
        self.stats[path] += 1
        if size > 1000:
            return error(400, "Could not retrieve resources", "size must not exceed 1000")
        page = {"total": total, "items": items[offset:offset + size], "next": f"/{path}?offset={offset + size}" if offset + size < total else None}
        return {
            None: lambda: (200, page),
            "error": lambda: error(500, "Could not retrieve resources", "Internal Server Error"),
            "not-found": lambda: (404, "404 page not found"),
            "html": lambda: (200, "<html>"),
            "truncated": lambda: (200, {**page, "items": []}),
            "skipped": lambda: (200, {"total": 0, "items": [], "next": None}),
            "changing": lambda: (200, {"total": 2 - offset, "items": items[:1 - offset], "next": None if offset else "more"}),
            "endless": lambda: (200, {**page, "total": 9999, "next": "more", "items": self.view(zone, path)[:1]}),
            "malformed": lambda: (200, {**page, "items": [{**item, "networking": 1} for item in page["items"]]}),
            "oversized": lambda: (200, {"total": 0, "items": [], "next": None, "padding": "x" * (17 << 20)}),
        }[fault]()

    def handle(self, zone, method, url, body, is_admin):
        parts, query = url.path.strip("/").split("/"), dict(urllib.parse.parse_qsl(url.query))
        if parts == ["_resources"]:
            return 200, {"resources": [{"name": name, "path": path, "readOnly": True} for path, name in TYPES.items()]}
        if parts == [""]:
            return 200, {"product": "Kuma", "version": "2.14.3"}
        if parts == ["config"]:
            return 200, {"multizone": {"zone": {"name": zone or "default"}}}
        if parts == ["_stats"]:
            return 200, self.stats
        if parts[0] == "_fault":
            self.faults[zone] = None if parts[1] == "none" else parts[1]
            return 200, {}
        mesh, path, name = parts[1:] if len(parts) == 4 else ("", parts[0], "".join(parts[1:]))
        if path not in TYPES:
            return 404, "404 page not found"
        if path.endswith("secrets") and not is_admin:
            return error(403, "Access Denied", "the user is not an administrator")
        if not name:
            return self.page(zone, path, query)
        key = (zone if path == "dataplanes" else None, path, mesh, name)
        if method != "GET":
            self.stats["writes"] += 1
            if path == "dataplanes" and zone is None:
                return error(405, "Method not allowed", "On global control plane you can not modify dataplane resources")
        if method == "PUT":
            if mesh and (None, "meshes", "", mesh) not in self.store:
                return error(404, "Failed to retrieve Mesh", "Not found")
            status = 200 if key in self.store else 201
            self.put(*key, body)
            return status, {}
        if key not in self.store:
            return error(404, "Could not retrieve a resource", "Not found")
        if method == "DELETE":
            del self.store[key]
            return 200, {}
        return 200, self.store[key]

    def publish_endpoints(self, known):
        """Prefers local instances, and otherwise uses the ingress of a zone that has some."""
        with self.lock:
            proxies = [(key[0], item["networking"]) for key, item in self.store.items() if key[1] == "dataplanes"]
        for service in CALLERS:
            local = {zone: [(it["address"], inbound["port"]) for owner, it in proxies for inbound in it.get("inbound", [])
                            if owner == zone and inbound["tags"][SERVICE] == service and is_ready(inbound)] for zone in self.zones}
            for zone in self.zones:
                remote = [(self.address, INGRESS_PORT + index) for index, other in enumerate(self.zones) if local[other]]
                for file, hosts in [(f"{zone}-{service}", local[zone] or remote), (f"ingress-{zone}-{service}", local[zone])]:
                    if known.get(file) != hosts:
                        known[file] = hosts
                        assignment = {"@type": "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment", **endpoints(service, hosts)}
                        write(f"eds-{file}.json", {"resources": [assignment]})


def serve(kuma, zone, port, is_tls):
    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

        def respond(self):
            body = json.loads(self.rfile.read(int(self.headers.get("content-length", 0))) or "{}")
            is_admin = not is_tls or self.headers.get("authorization") == f"Bearer {TOKEN}"
            with kuma.lock:
                status, value = kuma.handle(zone, self.command, urllib.parse.urlsplit(self.path), body, is_admin)
                data = (value if isinstance(value, str) else json.dumps(value)).encode()
            if kuma.faults.get(zone) == "endless" and self.path.startswith("/dataplanes"):
                time.sleep(4)
            self.send_response(status)
            self.send_header("content-length", len(data))
            self.end_headers()
            self.wfile.write(data)

        do_GET = do_PUT = do_DELETE = respond

        def log_message(self, *_):
            pass

    class Server(http.server.ThreadingHTTPServer):
        request_queue_size = 128

        def server_bind(self):
            """Skips the reverse lookup of the address."""
            http.server.socketserver.TCPServer.server_bind(self)

        def handle_error(self, *_):
            if not isinstance(sys.exc_info()[1], OSError):
                super().handle_error(*_)

    server = Server((kuma.address, port), Handler)
    if is_tls:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(DIR / "https.pem", DIR / "https-key.pem")
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def control_plane(address, *zones):
    kuma, known = Kuma(address, zones), {}
    kuma.publish_endpoints(known)
    servers = [None] * kuma.is_federated + list(zones)
    write("servers.json", {zone or "global": f"http://{address}:{HTTP_PORT + 2 * index}" for index, zone in enumerate(servers)})
    if kuma.is_federated:
        # Only the last zone is called from another.
        chains = [{"filter_chain_match": {"server_names": [sni(it)]}, "filters": [tcp_proxy(it)]} for it in CALLERS]
        listener = {"address": socket(address, INGRESS_PORT + len(zones) - 1), "filter_chains": chains,
                    "listener_filters": [extension("filters.listener.tls_inspector.v3.TlsInspector")]}
        envoy("ingress", [listener], [eds_cluster(it, f"ingress-{zones[-1]}") for it in CALLERS], {})
    for index, zone in reversed(list(enumerate(servers))):
        for is_tls in (True, False):
            serve(kuma, zone, HTTP_PORT + 2 * index + is_tls, is_tls)
    while True:
        time.sleep(1)  # Kuma's refresh interval.
        kuma.publish_endpoints(known)


def socket(address, port):
    return {"socket_address": {"address": address, "port_value": port}}


def endpoints(name, hosts):
    return {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": socket(*host)}} for host in hosts]}]}


def extension(name, **config):
    return {"name": name, "typed_config": {"@type": f"type.googleapis.com/envoy.extensions.{name}", **config}}


def sni(service):
    return f"{service}{{mesh={MESH}}}"


def eds_cluster(service, prefix):
    source = {"path_config_source": {"path": str(DIR / f"eds-{prefix}-{service}.json")}}
    return {"name": service, "type": "EDS", "eds_cluster_config": {"eds_config": source}}


def tcp_proxy(cluster):
    return extension("filters.network.tcp_proxy.v3.TcpProxy", stat_prefix=cluster, cluster=cluster)


def http_proxy(cluster, *filters):
    routes = {"virtual_hosts": [{"name": cluster, "domains": ["*"], "routes": [{"match": {"prefix": "/"}, "route": {"cluster": cluster}}]}]}
    return extension("filters.network.http_connection_manager.v3.HttpConnectionManager", stat_prefix=cluster, route_config=routes,
                     http_filters=[*filters, extension("filters.http.router.v3.Router")])


def envoy(name, listeners, clusters, rest):
    write(f"{name}.json", {"node": {"id": name, "cluster": name}, "static_resources": {"listeners": listeners, "clusters": clusters}, **rest})
    return subprocess.Popen([os.environ["HIGUMA_ENVOY"], "--disable-hot-restart", "--concurrency", "1", "-l", "error", "-c", f"{name}.json"], cwd=DIR)


def issue_certificate(name, tags):
    uris = [f"spiffe://{MESH}/{tags[SERVICE]}"] + [f"kuma://{key}/{value}" for key, value in sorted(tags.items())]
    (DIR / f"{name}.cnf").write_text(
        "basicConstraints=critical,CA:FALSE\nkeyUsage=critical,digitalSignature,keyEncipherment,keyAgreement\n"
        f"extendedKeyUsage=serverAuth,clientAuth\nsubjectAltName=critical,{','.join(f'URI:{uri}' for uri in uris)}\n")
    request = openssl(f"req -config empty.cnf -new -newkey rsa:2048 -nodes -keyout {name}-key.pem -subj /")
    openssl(f"x509 -req -CA ca.pem -CAkey ca-key.pem -set_serial {time.time_ns()} -days 1 -extfile {name}.cnf -out {name}.pem", request)


def sidecar(name, zone, networking):
    def tls(kind, matcher, alpn, **config):
        context = {"alpn_protocols": alpn,
                   "tls_certificates": [{"certificate_chain": {"filename": f"{name}.pem"}, "private_key": {"filename": f"{name}-key.pem"}}],
                   "validation_context": {"trusted_ca": {"filename": "ca.pem"}, "match_typed_subject_alt_names": [{"san_type": "URI", "matcher": matcher}]}}
        return extension(f"transport_sockets.tls.v3.{kind}TlsContext", common_tls_context=context, **config)

    [inbound] = networking["inbound"]
    issue_certificate(name, {**inbound["tags"], ZONE: zone})
    uris = [f"spiffe://{MESH}/{value}" if key == SERVICE else f"kuma://{key}/{value}" for key, value in CALLERS.get(inbound["tags"][SERVICE], {}).items()]
    principal = {"and_ids": {"ids": [{"authenticated": {"principal_name": {"exact": uri}}} for uri in uris]}}
    rules = {"policies": {"MeshTrafficPermission": {"permissions": [{"any": True}], "principals": [principal]}} if uris else {}}
    if inbound["tags"][PROTOCOL] == "http":
        filters = [http_proxy("application", extension("filters.http.rbac.v3.RBAC", rules=rules))]
    else:
        filters = [extension("filters.network.rbac.v3.RBAC", rules=rules, stat_prefix="inbound"), tcp_proxy("application")]
    server = tls("Downstream", {"prefix": f"spiffe://{MESH}/"}, [], require_client_certificate=True)
    listeners = [{"address": socket(networking["address"], inbound["port"]), "filter_chains": [{"filters": filters, "transport_socket": server}]}]
    clusters = [{"name": "application", "load_assignment": endpoints("application", [(inbound["serviceAddress"], inbound["servicePort"])])}]
    for outbound in networking["outbound"]:
        service = outbound["tags"][SERVICE]
        cluster = {**eds_cluster(service, zone), "transport_socket": tls("Upstream", {"exact": f"spiffe://{MESH}/{service}"}, ["kuma"], sni=sni(service))}
        if service == "api":
            options = extension("upstreams.http.v3.HttpProtocolOptions", explicit_http_config={"http2_protocol_options": {}})
            cluster["typed_extension_protocol_options"] = {f"envoy.extensions.{options['name']}": options["typed_config"]}
        proxy = http_proxy(service) if service == "api" else tcp_proxy(service)
        listeners.append({"address": socket(outbound["address"], outbound["port"]), "filter_chains": [{"filters": [proxy]}]})
        clusters.append(cluster)
    return envoy(name, listeners, clusters, {"admin": {"address": socket(networking["address"], ADMIN_PORT)}})


def call(method, url, body=None):
    request = urllib.request.Request(url, body and json.dumps(body).encode(), method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return response.read()


def kuma_dp(_run, *flags):
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    zone, dataplane = os.environ["ZONE"], json.loads(pathlib.Path(flags[flags.index("--dataplane-file") + 1]).read_text())
    url = f"{json.loads((DIR / 'servers.json').read_text())[zone]}/meshes/{MESH}/dataplanes/{dataplane['name']}"
    admin, child = f"http://{dataplane['networking']['address']}:{ADMIN_PORT}", sidecar(dataplane["name"], zone, dataplane["networking"])
    while True:
        try:
            call("GET", f"{admin}/ready")
            break
        except OSError:
            assert child.poll() is None, "Envoy exited"
            time.sleep(0.05)
    call("PUT", url, dataplane)
    stop.wait()
    dataplane["networking"]["inbound"][0].update(health={}, state="NotReady")
    call("PUT", url, dataplane)
    # Kuma drains for 30 s. This ends earlier, once no call has arrived for 3 s.
    counts = collections.deque(maxlen=4)
    for _ in range(30):
        counts.append(call("GET", f"{admin}/stats?filter=^(http|tcp).application.downstream_(rq|cx)_total"))
        if len(counts) == counts.maxlen and len(set(counts)) == 1:
            break
        time.sleep(1)
    child.terminate()
    child.wait()
    call("DELETE", url)


def kumactl(*_):
    print("# Product: Kuma, Version: 2.14.3")
    url = next(iter(json.loads((DIR / "servers.json").read_text()).values()))
    for path in TYPES.keys() - {"dataplanes", "zones"}:
        for item in json.loads(call("GET", f"{url}/{path}"))["items"]:
            print(f"---\n{json.dumps(item)}")


def token(jti):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    now = int(time.time())
    claims = {"Name": "", "Mesh": MESH, "Tags": None, "Type": "", "exp": now + 86400, "nbf": now - 300, "iat": now, "jti": jti}
    text = ".".join(encode(json.dumps(part).encode()) for part in [{"alg": "RS256", "kid": "1", "typ": "JWT"}, claims])
    print(f"{text}.{encode(openssl('dgst -sha256 -sign token-key.pem', text.encode()))}")


{"cp": control_plane, "kuma-dp": kuma_dp, "kumactl": kumactl, "token": token}[sys.argv[1]](*sys.argv[2:])
