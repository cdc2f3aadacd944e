#!/usr/bin/env bash
# Failover with a large image: the time from a machine's power loss until the replacement of its pod is Ready, with and
# without warm images. A server, two agents and docker-registry run in namespaces; each node has its own image store.
# Needs root, docker-registry, busybox-static, curl and tc.
#   [MB=200] [RATE=1gbit] [RUNS=3] image_failover.sh [PHALANX]
# A false suspicion would show that a transfer has delayed a node's lease.
# RATE limits the traffic to each machine; an empty RATE does not.
set -euo pipefail
phalanx=$(realpath "${1:-target/release/phalanx}")
rate=${RATE-1gbit}
dir=$(mktemp -d)
declare -A pid=()

power_off() {
    kill -KILL "${pid[$1]}" 2> /dev/null || true
    unset "pid[$1]"
}
finish_run() {
    for machine in "${!pid[@]}"; do power_off "$machine"; done
    wait 2> /dev/null
    # Cgroups outlive the namespaces. A node's is named by the FNV-1a hash of its agent's directory.
    for h in h1 h2 h3; do
        local hash=0xcbf29ce484222325
        for byte in $(printf %s "$dir/$h/agent" | od -An -v -tu1); do hash=$(((hash ^ byte) * 0x100000001b3)); done
        find /sys/fs/cgroup -depth -type d -path "*/phalanx/$(printf %016x "$hash")*" -delete 2> /dev/null || true
    done
    rm -rf "$dir"/h[123] "$dir"/*.up "$dir"/*.ready
}
trap 'finish_run; rm -rf "$dir"' EXIT

boot() {
    setpriv --pdeathsig KILL unshare --net --mount --uts --ipc --pid --fork --kill-child --mount-proc \
        bash -c 'echo up; while :; do sleep 3600; done' > "$dir/$1.up" 2> /dev/null &
    until [[ -s $dir/$1.up ]]; do sleep 0.02; done
    pid[$1]=$(tr -d ' ' < "/proc/$!/task/$!/children")
    on "$1" ip link set lo up
}
on() {
    nsenter --target "${pid[$1]}" --net --mount --uts --ipc --pid -- env "PHALANX_DIR=$dir/$1" "${@:2}"
}
cluster() { on h1 "$phalanx" "$@"; }
member() {
    mkdir -p "$dir/$1/images"
    echo 'mirrors: {registry.test: {endpoint: ["http://10.20.0.9:5000"]}}' > "$dir/$1/images/registries.yaml"
    on "$1" "$phalanx" "${@:2}" --name "$1" --listen "10.20.0.${1#h}:0" --eviction-hard 'nodefs.available<1Gi' \
        > "$dir/$1.ready" 2> "$dir/$1.log" &
    until grep -qs '"ready":true' "$dir/$1.ready"; do
        kill -0 $! 2> /dev/null || { cat "$dir/$1.log" >&2; exit 1; }
        sleep 0.05
    done
}

# The image has one gzip layer: busybox and random data.
mkdir -p "$dir/root/bin" "$dir/registry"
cp /bin/busybox "$dir/root/bin/sleep"
head -c "${MB:-200}000000" /dev/urandom > "$dir/root/data"
digest() { echo "sha256:$(sha256sum | cut -d' ' -f1)"; }
describe() {
    printf '{"mediaType":"application/vnd.oci.image.%s","digest":"%s","size":%s}' \
        "$1" "$(digest < "$2")" "$(stat -c%s "$2")"
}
tar -C "$dir/root" -c . | gzip -1 > "$dir/layer"
rm -r "$dir/root"
arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
printf '{"os":"linux","architecture":"%s","rootfs":{"type":"layers","diff_ids":["%s"]}}' \
    "$arch" "$(zcat "$dir/layer" | digest)" > "$dir/config"
printf '{"schemaVersion":2,"config":%s,"layers":[%s]}' \
    "$(describe config.v1+json "$dir/config")" "$(describe layer.v1.tar+gzip "$dir/layer")" > "$dir/manifest"
printf "{version: 0.1, http: {addr: ':5000'}, storage: {filesystem: {rootdirectory: %s}}}" \
    "$dir/registry" > "$dir/registry.yaml"
push() {
    local url=http://10.20.0.9:5000/v2/big at
    for blob in "$dir/layer" "$dir/config"; do
        at=$(on fabric curl -fsS -X POST -o /dev/null -w '%header{location}' "$url/blobs/uploads/")
        on fabric curl -fsS -T "$blob" "$at&digest=$(digest < "$blob")"
    done
    on fabric curl -fsS -T "$dir/manifest" "$url/manifests/1" \
        -H 'Content-Type: application/vnd.oci.image.manifest.v1+json'
    rm "$dir/layer"
}

run() {
    local budget=$1 token victim begun
    boot fabric
    on fabric sh -c 'ip link add br0 type bridge && ip addr add 10.20.0.9/24 dev br0 && ip link set br0 up'
    on fabric docker-registry serve "$dir/registry.yaml" > /dev/null 2>&1 &
    until on fabric curl -s -o /dev/null 10.20.0.9:5000; do sleep 0.05; done
    if [[ -e $dir/layer ]]; then push; fi
    for h in h1 h2 h3; do
        boot $h
        on fabric ip link add "to-$h" master br0 up type veth peer name eth0
        nsenter --target "${pid[fabric]}" --net ip link set eth0 netns "${pid[$h]}"
        on $h sh -c "ip addr add 10.20.0.${h#h}/24 dev eth0 && ip link set eth0 up"
        if [[ $rate ]]; then on fabric tc qdisc add dev "to-$h" root tbf rate "$rate" burst 512kb latency 20ms; fi
    done
    member h1 server --api 10.20.0.1:0
    token=$(cluster token create)
    for h in h2 h3; do PHALANX_JOIN=$token member $h agent --warm-image-budget "$budget"; done
    until [[ $(cluster get nodes | grep -c ' Ready') == 3 ]]; do sleep 0.1; done
    cluster cordon h1 > /dev/null
    cluster apply -f - > /dev/null <<'YAML'
apiVersion: apps/v1
kind: Deployment
metadata: {name: big}
spec:
  selector: {matchLabels: {app: big}}
  template:
    metadata: {labels: {app: big}}
    spec: {containers: [{name: c, image: "registry.test/big:1", command: [/bin/sleep, "3600"]}]}
YAML
    cluster rollout status deployment/big > /dev/null
    if [[ $budget != 0 ]]; then
        until [[ $(cluster get nodes -o json) == *'"warm:'* ]]; do sleep 0.5; done
    fi
    sync
    victim=$(cluster get pods -o 'jsonpath={.items[0].spec.nodeName}')
    exec 3< <(cluster get pods --watch -o wide)
    read -r -u 3
    begun=$(date +%s%N)
    on fabric ip link set "to-$victim" down
    power_off "$victim"
    while read -r -t 120 -u 3 line; do
        if [[ $line == *" 1/1 "* && $line != *" $victim "* ]]; then
            echo "--warm-image-budget $budget: $((($(date +%s%N) - begun) / 1000000)) ms;" \
                "false suspicions: $(($(grep -c 'node suspect' "$dir/h1.log") - 1))"
            break
        fi
    done
    exec 3<&-
    finish_run
}

for _ in $(seq "${RUNS:-3}"); do
    run 0
    run 5Gi
done
