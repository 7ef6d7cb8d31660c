# Begins a chunked response, and ends without its last chunk.
# shellcheck shell=bash
while read -r line && [ "$line" != $'\r' ]; do :; done
printf '%s\r\n' 'HTTP/1.1 200 OK' 'Transfer-Encoding: chunked' '' 5 hello

# A response that fails before the proxies have passed on its headers becomes a 503.
sleep 1
