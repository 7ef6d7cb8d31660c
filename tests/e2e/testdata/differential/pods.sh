# The main processes of the pods, and helpers for the rows that create pods.
# shellcheck shell=bash
. "$DATA/common.sh"

# Keeps serving after SIGTERM until kube-proxy and DNS have dropped the pod, as is needed without a mesh too.
run_server() {
    trap 'sleep 12; stop_etcd_before_pod; exit' TERM
    touch /run/ready
    wait
}

# A server can stop listening while its pod is still an endpoint, for example to save its data.
stop_etcd_before_pod() {
    if kill %etcd 2>/dev/null; then
        sleep 10
    fi
}

run_applications() {
    serve_applications
    wait_for_applications
    run_server
}

run_nginx() {
    serve_http
    await is_listening 8080
    run_server
}

# Finishes its calls after SIGTERM.
run_client() {
    trap 'touch /run/stop; wait; exit' TERM
    load client &
    touch /run/ready
    wait
}

client_pod() {
    kubectl -n clients get pods --selector app=client --output name
}

# Saves the pod as a backup tool does, except that the restored one generates no load.
back_up_client() {
    kubectl -n clients get "$(client_pod)" --output json | python3 -c '
import json, sys
pod = json.load(sys.stdin)
for field in "uid", "resourceVersion", "ownerReferences", "generateName":
    del pod["metadata"][field]
pod["metadata"]["name"] = pod["metadata"]["labels"]["app"] = "restored"
pod["spec"]["containers"][0]["command"] = ["sleep", "600"]
json.dump(pod, sys.stdout)' >/run/backup.json
}

# Calls a Service from a new pod, then deletes the pod.
call_from() { # pod
    kubectl -n clients wait "pod/$1" --for jsonpath='{.status.phase}'=Running --timeout 120s >/dev/null &&
        kubectl -n clients exec "$1" --container app -- curl -sS --max-time 20 "web.$DOMAIN:8080" 2>&1 |
        grep -v 'Unknown stream id' # kubectl logs this about a stream that carries no output.
    kubectl -n clients delete pod "$1" --now >/dev/null
}
