# Functions for the commands in the tables.
# shellcheck shell=bash

# Runs the CLI against the control plane of this node.
higuma() {
    HOME=$PWD XDG_CONFIG_HOME=$PWD HIGUMA_SERVER=127.0.0.1:5681 "$HIGUMA" "$@"
}

# Prints the body of a response.
get() {
    curl -qsS --noproxy '*' --max-time 30 --cacert ca.pem "$@"
}

# Prints the status of each response, or 000 for a failed connection.
status() {
    get --output /dev/null --write-out '%{http_code}\n' "$@" || true
}

# Prints the name of the instance that responds.
instance() {
    get "$@" | grep -oP '"instance": ?"\K[^"]+'
}

# greeting HOST PORT: prints what a server sends before the client speaks.
greeting() {
    timeout 30 head -1 <"/dev/tcp/$1/$2"
}

# issue NAME SANS [CA]: writes a certificate and its key to NAME.pem.
issue() {
    openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout "$1-key.pem" |
        openssl x509 -req -CA "${3:-ca}.pem" -CAkey "${3:-ca}-key.pem" -CAcreateserial \
            -extfile <(echo "subjectAltName=$2") -out "$1-cert.pem"
    cat "$1-cert.pem" "$1-key.pem" >"$1.pem"
}
