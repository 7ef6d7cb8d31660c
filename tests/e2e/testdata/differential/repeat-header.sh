# Answers one HTTP request with a repeated header.
# shellcheck shell=bash
while read -r line && [ "$line" != $'\r' ]; do :; done
printf 'HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 6\r\nContent-Length: 6\r\n\r\nhello\n'
