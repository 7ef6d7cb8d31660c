# Receives an upload, and records in $WORK whether it looks complete.
# The first line gives a name, the length in bytes or `unknown`, and `half-close` or `stay-open`.
# shellcheck shell=bash
read -r name length mode
echo ready

# The upload reaches the proxies in the meantime.
sleep 2
if [ "$mode" = half-close ]; then
    socat -u /dev/null FD:1,shut-down
    sleep 1
fi

. "$DATA/common.sh"
if received=$(wc -c 2>/dev/null) && [[ $length = unknown || $length = "$received" ]]; then
    publish "upload-$name" complete
else
    publish "upload-$name" incomplete
fi
