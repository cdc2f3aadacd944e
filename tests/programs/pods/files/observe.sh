# shellcheck shell=busybox
# What generated containers print. Nothing here may depend on the machine, on time, or on the wording of busybox.

exec 2>/dev/null
PATH=/bin

# Prints these fields of the process's status.
status() {
    grep -E "^($1):" /proc/$$/status
}

# Prints the variables that the process was started with, or those that match a pattern.
variables() {
    tr '\n\0' '~\n' </proc/$$/environ | grep -aE "^(${1:-.})" | grep -avE '^KUBERNETES_(PORT|SERVICE_PORT_)' |
        sort | sed 's/^/env /'
}

# Prints a file, or a directory with everything below it except the timestamped copies of a ConfigMap's files.
show() {
    local entry
    if [ -d "$1" ]; then
        echo "directory $1 $(stat -Lc '%a %u:%g' "$1")"
        for entry in "$1"/* "$1"/.[!.]*; do
            if [ -e "$entry" ]; then show "$entry"; fi
        done
    elif [ -e "$1" ]; then
        echo "file $1 $(stat -Lc '%a %u:%g' "$1") [$(content "$1")]"
    else
        echo "no $1"
    fi
}

content() {
    case $1 in
    */token | */ca.crt) head -c 3 "$1" ;;
    *) head -c 120 "$1" ;;
    esac | tr '\n\0' '~@'
}

# Tries to write to a file, or to create the file $2 in a directory.
write() {
    local target=$1 error
    if [ -d "$1" ]; then target=$1/$2; fi
    if error=$( (: >>"$target") 2>&1); then
        echo "wrote $target $(stat -Lc '%a %u:%g' "$target")"
    else
        echo "cannot write $target: ${error##*: }"
    fi
}

# Prints whether these file systems are mounted `ro` or `rw`.
access() {
    local place
    for place; do
        echo "mount $place $(grep " $place " /proc/mounts | tail -n 1 | cut -d' ' -f4 | cut -d, -f1)"
    done
}

size() {
    echo "size $1 $(($(stat -fc '%b * %S' "$1")))"
}

# Prints a limit from whichever file the machine's version of cgroups has.
limit() {
    echo "limit $1 $(cd /sys/fs/cgroup && cat "$2" "$3" | cut -d' ' -f1)"
}

# Prints resolv.conf. The kubelet writes the options in any order.
resolver() {
    grep -E '^(search|nameserver)' /etc/resolv.conf | sort -s -k1,1
    echo "options $(sed -n 's/^options //p' /etc/resolv.conf | tr ' ' '\n' | sort | xargs)"
}

hosts() {
    grep '^[^#]' /etc/hosts | sed 's/^/hosts /'
}

await() {
    until [ -e "$1" ]; do sleep 0.1; done
}
