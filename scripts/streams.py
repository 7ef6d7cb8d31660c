"""Long-lived test traffic: a TCP connection, a WebSocket and a gRPC stream that must stay open.

Short requests do not notice when Envoy replaces a filter chain, because it closes the old chain's
connections only after the drain time. `Streams` adds three echo services to a lab's zone west and
keeps one connection to each open from both zones, until the drain time after the last change.
"""

import base64
import contextlib
import hashlib
import json
import os
import re
import socket
import socketserver
import struct
import threading
import time

from labkit import BASE, check, figure, until

# Envoy closes the connections of a replaced filter chain 15 to 19 s after the change.
DRAIN_S = 20
ECHO_INTERVAL_S = 0.2
ECHO_TIMEOUT_S = 10
START_LIMIT_S = 60
HOSTS = {"east": f"{BASE}.1.30", "west": f"{BASE}.2.30"}
MESSAGE_BYTES = 8


class Tcp:
    """One end of a connection that carries messages of MESSAGE_BYTES."""

    service, protocol = "echo-tcp", "tcp"

    def __init__(self, connection, is_client):
        self.write, self.reader, self.is_client = connection.sendall, connection.makefile("rb"), is_client

    def read(self, size):
        data = self.reader.read(size)
        if len(data) < size:
            raise ConnectionError("closed by the peer")
        return data

    def handshake(self):
        pass

    def send(self, message):
        self.write(message)

    def receive(self):
        return self.read(MESSAGE_BYTES)


class WebSocket(Tcp):
    """One binary frame per message (RFC 6455)."""

    service, protocol = "echo-websocket", "http"
    UPGRADE = b"Upgrade: websocket\r\nConnection: Upgrade\r\n"

    def head(self):
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += self.read(1)
        return head

    def handshake(self):
        if self.is_client:
            key = b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: " + base64.b64encode(os.urandom(16))
            self.write(b"GET / HTTP/1.1\r\nHost: echo\r\n" + self.UPGRADE + key + b"\r\n\r\n")
            if not (head := self.head()).startswith(b"HTTP/1.1 101"):
                raise ConnectionError(f"upgrade rejected: {head!r}")
        else:
            key = re.search(rb"(?i)sec-websocket-key: (\S+)", self.head())[1]
            digest = hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest()
            accept = b"Sec-WebSocket-Accept: " + base64.b64encode(digest)
            self.write(b"HTTP/1.1 101 Switching Protocols\r\n" + self.UPGRADE + accept + b"\r\n\r\n")

    def send(self, message):
        # A client must mask its frames; a key of zeros leaves the payload unchanged.
        length = bytes([0x80 | MESSAGE_BYTES, 0, 0, 0, 0] if self.is_client else [MESSAGE_BYTES])
        self.write(b"\x82" + length + message)

    def receive(self):
        self.read(2 if self.is_client else 6)
        return self.read(MESSAGE_BYTES)


class Grpc(Tcp):
    """Bidirectional gRPC streams over HTTP/2 (RFC 9113). The server replies on the stream it last read."""

    service, protocol = "echo-grpc", "grpc"
    PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
    ACK, END_STREAM, END_HEADERS = 1, 1, 4
    stream = 1

    def frame(self, kind, flags, stream, payload=b""):
        self.write(len(payload).to_bytes(3, "big") + struct.pack("!BBI", kind, flags, stream) + payload)

    def headers(self, stream, fields):
        literal = lambda text: bytes([len(text)]) + text.encode()
        fields = fields | {"content-type": "application/grpc"}
        block = b"".join(b"\0" + literal(name) + literal(value) for name, value in fields.items())
        self.frame(self.HEADERS, self.END_HEADERS, stream, block)

    def handshake(self):
        if self.is_client:
            self.write(self.PREFACE)
        else:
            self.read(len(self.PREFACE))
        # Flow control windows that no test exhausts.
        self.frame(self.SETTINGS, 0, 0, struct.pack("!HI", 4, 1 << 30))
        self.frame(self.WINDOW_UPDATE, 0, 0, struct.pack("!I", 1 << 30))
        if self.is_client:
            request = {":method": "POST", ":scheme": "http", ":path": "/Echo/Stream", ":authority": "echo"}
            self.headers(self.stream, request | {"te": "trailers"})

    def send(self, message):
        self.frame(self.DATA, 0, self.stream, struct.pack("!BI", 0, len(message)) + message)

    def receive(self):
        while True:
            length = int.from_bytes(self.read(3), "big")
            kind, flags, stream = struct.unpack("!BBI", self.read(6))
            payload = self.read(length)
            ended = kind == self.RST_STREAM or kind in (self.DATA, self.HEADERS) and flags & self.END_STREAM
            if ended and self.is_client:
                raise ConnectionError("the stream was closed")
            if kind in (self.SETTINGS, self.PING) and not flags & self.ACK:
                self.frame(kind, self.ACK, 0, payload if kind == self.PING else b"")
            elif kind == self.HEADERS and not self.is_client:
                self.headers(stream, {":status": "200"})
            elif kind == self.DATA and payload:
                self.stream = stream
                return payload[5:]


# The inbound port of each kind. Its application and the outbounds listen at an offset.
KINDS = {Tcp: 8000, WebSocket: 8001, Grpc: 8002}
APPLICATION, OUTBOUND = 100, 2000


class EchoServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

    def __init__(self, kind):
        super().__init__((HOSTS["west"], KINDS[kind] + APPLICATION), None)
        self.kind = kind
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def finish_request(self, request, _client):
        end = self.kind(request, is_client=False)
        with contextlib.suppress(OSError), end.reader:
            end.handshake()
            while True:
                end.send(end.receive())


def dataplane(zone):
    """Both proxies call the echo services; the one in west also serves them."""
    host = HOSTS[zone]
    service = lambda kind: {"kuma.io/service": kind.service}
    outbound = [{"address": host, "port": port + OUTBOUND, "tags": service(kind)} for kind, port in KINDS.items()]
    networking = {"address": host, "outbound": outbound}
    if zone == "west":
        tags = lambda kind: service(kind) | {"kuma.io/protocol": kind.protocol, "version": "v1"}
        networking["inbound"] = [
            {"port": port, "servicePort": port + APPLICATION, "tags": tags(kind)} for kind, port in KINDS.items()
        ]
    else:
        networking["gateway"] = {"type": "DELEGATED", "tags": {"kuma.io/service": "echo-client"}}
    return json.dumps({"type": "Dataplane", "mesh": "default", "name": f"echo-{zone}", "networking": networking})


class Client:
    """Exchanges messages over one connection until it is closed. It never reconnects."""

    def __init__(self, kind, zone):
        self.name, self.stop, self.error = f"{kind.service} from {zone}", threading.Event(), None
        until(self.name, START_LIMIT_S, lambda: self.connect(kind, zone), lambda error: error is None, 0.1)
        self.opened = time.monotonic()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def connect(self, kind, zone):
        try:
            with contextlib.ExitStack() as cleanup:
                address = (HOSTS[zone], KINDS[kind] + OUTBOUND)
                self.end = kind(cleanup.enter_context(socket.create_connection(address, ECHO_TIMEOUT_S)), True)
                cleanup.enter_context(self.end.reader)
                self.end.handshake()
                self.echo()
                self.cleanup = cleanup.pop_all()
        except OSError as error:
            return error
        return None

    def echo(self):
        message = os.urandom(MESSAGE_BYTES)
        self.end.send(message)
        if (reply := self.end.receive()) != message:
            raise ConnectionError(f"sent {message!r}, received {reply!r}")

    def run(self):
        with self.cleanup:
            try:
                while not self.stop.wait(ECHO_INTERVAL_S):
                    self.echo()
                self.echo()
            except OSError as error:
                self.error = f"{self.name}, after {time.monotonic() - self.opened:.1f} s: {error!r}"

    def close(self):
        self.stop.set()
        self.thread.join()


class Streams:
    """Runs the echo services and their proxies. Leaving the block fails if a connection was closed."""

    def __init__(self, lab):
        self.lab, self.clients = lab, []

    def __enter__(self):
        with contextlib.ExitStack() as cleanup:
            for kind in KINDS:
                cleanup.callback(cleanup.enter_context(EchoServer(kind)).shutdown)
            for zone in HOSTS:
                cleanup.enter_context(self.lab.proxy(f"echo-{zone}", zone, HOSTS[zone], dataplane(zone)))
            cleanup.callback(self.close)
            self.clients.extend(Client(kind, zone) for zone in HOSTS for kind in KINDS)
            self.cleanup = cleanup.pop_all()
        return self

    def __exit__(self, error, *_):
        with self.cleanup:
            if error is None:
                self.verify()

    def close(self):
        for client in self.clients:
            client.close()

    def verify(self):
        """Waits out the drain time, checks that every connection still works, and closes them."""
        self.clients[0].thread.join(DRAIN_S)
        self.close()
        errors = [client.error for client in self.clients if client.error]
        check(not errors, "no long-lived connection is closed", "\n          ".join(errors))
        age = time.monotonic() - self.clients[-1].opened
        figure("TCP, WebSocket and gRPC connections", f"{len(self.clients)} open for {age:.0f} s, 0 closed")
