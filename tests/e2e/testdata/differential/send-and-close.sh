# Accepts a WebSocket, sends 8 MB, and closes it without waiting for the client.
# shellcheck shell=bash
while read -r line && [ "$line" != $'\r' ]; do :; done
printf '%s\r\n' 'HTTP/1.1 101 Switching Protocols' 'Connection: Upgrade' 'Upgrade: websocket' ''
head -c 8000000 /dev/zero
