#!/usr/bin/env bash
# Runs a cluster on three simulated machines. Shows an image, a Deployment with its Service and DNS name, a rolling
# update under load, exec into containers, and the failure of a machine. Each machine has its own PID, mount and network
# namespaces, and stops when its init process exits. The script cleans up after itself. Phalanx runs as it does on real
# machines.
#
#   sudo examples/hosts.sh [PHALANX]      # default: ./target/debug/phalanx
#
# Requires root, busybox-static, curl, iproute2 and util-linux. The kubectl steps run only if it is installed.
# Exits with 0 only if every step succeeded.
set -euo pipefail
cd "$(dirname "$0")/.."
phalanx=$(realpath "${1:-${CARGO_TARGET_DIR:-target}/debug/phalanx}")
dir=$(mktemp -d)
touch "$dir/begun"
declare -A pid
holders=()

end() {
    local status=$?
    for name in "${!pid[@]}"; do kill -KILL "${pid[$name]}" 2> /dev/null || true; done
    wait "${holders[@]}" 2> /dev/null || true
    # Cgroups outlive the namespaces, so remove the machines' cgroups, which are now empty.
    find /sys/fs/cgroup -depth -type d -path "*/phalanx/*" -newer "$dir/begun" -exec rmdir {} + 2> /dev/null || true
    rm -rf "$dir"
    ((status == 0)) || echo "FAILED at: $step"
}
trap end EXIT

say() {
    step=$1
    printf '\n\e[1m== %s\e[0m\n' "$1"
}

# Starts a machine: an init process in new namespaces.
boot() {
    setpriv --pdeathsig KILL unshare --net --mount --uts --ipc --pid --fork --kill-child --mount-proc \
        bash -c 'echo up; while :; do sleep 3600; done' > "$dir/$1.up" 2> /dev/null &
    holders+=($!)
    until [[ -s $dir/$1.up ]]; do sleep 0.02; done
    pid[$1]=$(< "/proc/$!/task/$!/children")
    pid[$1]=${pid[$1]// /}
    on "$1" ip link set lo up
}

on() {
    local machine=$1
    shift
    nsenter --target "${pid[$machine]}" --net --mount --uts --ipc --pid -- env "PHALANX_DIR=$dir/$machine" "$@"
}

# Starts a cluster member on a machine, and waits until it is ready.
member() {
    local machine=$1
    shift
    on "$machine" "$phalanx" "$@" --name "$machine" --listen "${address[$machine]}:0" --api "${address[$machine]}:0" \
        --dir "$dir/$machine" --eviction-hard 'memory.available<100Mi' > "$dir/$machine.ready" 2> "$dir/$machine.log" &
    until grep -q '"ready":true' "$dir/$machine.ready"; do
        kill -0 $! 2> /dev/null || { cat "$dir/$machine.log"; exit 1; }
        sleep 0.05
    done
}

manifests() {
    cat << YAML
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 6
  selector: {matchLabels: {app: web}}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 2}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
      - name: web
        image: busybox
        imagePullPolicy: IfNotPresent
        command: [sh, -c, "echo $1 from \$(hostname) > index.html; trap 'sleep 0.2; exit 0' TERM; httpd -f -p 8080 & wait"]
        ports: [{name: http, containerPort: 8080}]
        readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}
        resources: {limits: {memory: 64Mi, cpu: 500m}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}
YAML
}

say "three machines on one network"
declare -A address=([h1]=10.20.0.1 [h2]=10.20.0.2 [h3]=10.20.0.3)
boot fabric
on fabric ip link add br0 type bridge
on fabric ip link set br0 up
for h in h1 h2 h3; do
    boot "$h"
    on fabric ip link add "to-$h" type veth peer name eth0
    on fabric ip link set "to-$h" master br0
    on fabric ip link set "to-$h" up
    nsenter --target "${pid[fabric]}" --net -- ip link set eth0 netns "${pid[$h]}"
    on "$h" ip address add "${address[$h]}/24" dev eth0
    on "$h" ip link set eth0 up
done
member h1 server
for h in h2 h3; do member "$h" server --join "$(on h1 "$phalanx" token create --role server)"; done
on h1 "$phalanx" status

say "load an image without a registry"
on h1 "$phalanx" image build-layout "$dir/busybox"
on h1 "$phalanx" image load "$dir/busybox" --kubeconfig "$dir/h1/kubeconfig"

say "a Deployment, its Service and its DNS name"
manifests v1 | on h1 "$phalanx" apply -f -
on h1 "$phalanx" rollout status deploy/web
on h1 "$phalanx" get pods,services -o wide
on h1 "$phalanx" exec deploy/web -- nslookup web.default.svc.cluster.local
service=$(on h1 "$phalanx" get service web -o json | grep -m1 '"clusterIP":' | cut -d'"' -f4)

# Sends sequential requests from h2, each on a new connection, and records each response and its latency.
start_load() {
    rm -f "$dir/enough"
    # shellcheck disable=SC2016
    on h2 bash -c 'until [[ -e $0 ]]; do curl -sS -m 5 -w " %{time_total}" "http://$1/" 2>&1 | paste -s -d " " -; done' \
        "$dir/enough" "$service" > "$dir/asked" &
    asking=$!
    sleep 0.5
}
# Stops the requests and prints a summary. Fails if more than $1 of them failed.
stop_load() {
    touch "$dir/enough"
    wait "$asking"
    awk -v may="$1" '
        !/^v/ { failed++; print "  failed: " $0 }
        $NF > most { most = $NF }
        END { printf "%d requests, %d failed, the slowest took %d ms\n", NR, failed, most * 1000; exit NR == 0 || failed > may }' "$dir/asked"
}

say "a rolling update under load"
start_load
for version in v2 v3; do
    manifests "$version" | on h1 "$phalanx" apply -f - > /dev/null
    on h1 "$phalanx" rollout status deploy/web | tail -1
done
stop_load 0

say "exec into containers"
# shellcheck disable=SC2016
on h1 "$phalanx" exec deploy/web -- sh -c 'echo "in $(hostname): $(cat index.html)"'
pod=$(on h1 "$phalanx" get pods -o name | head -1)
if command -v kubectl > /dev/null; then
    export KUBECONFIG=$dir/h1/kubeconfig
    on h1 script -qec "stty rows 24 cols 80; kubectl exec -it $pod -- sh -c 'tty; stty size'" /dev/null
    on h1 kubectl top pods
    on h1 kubectl top nodes
    on h1 kubectl debug "$pod" --image busybox --target web --image-pull-policy IfNotPresent -q --attach=false -- ps
    on h1 kubectl get events --field-selector "involvedObject.name=${pod#*/}" | tail -4
fi

say "a machine loses power"
on h1 "$phalanx" get pods -o wide
start_load
# Take its link down first, so that it cannot close its connections, as in a power failure.
on fabric ip link set to-h3 down
began=$(date +%s%N)
kill -KILL "${pid[h3]}"
until on h1 "$phalanx" get pods -o wide | awk '/^web/ && $2 == "1/1" && !/ h3 / { n++ } END { exit n != 6 }'; do sleep 0.02; done
echo "all six pods are Ready on the other two after $((($(date +%s%N) - began) / 1000000)) ms"
sleep 2
# Only a request in flight on h3 may fail. A new connection to h3 gets no reply, and reaches another pod a second later.
stop_load 1
on h1 "$phalanx" get pods -o wide

say "all steps succeeded"
