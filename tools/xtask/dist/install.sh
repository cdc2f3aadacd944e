#!/bin/sh
# Installs or upgrades the phalanx command. Starts and restarts nothing.
# Everything is in functions, so that a truncated download of this script does nothing.
set -eu

usage() {
    cat <<'EOF'
Usage: install.sh [--prefix DIR] [SOURCE]

  SOURCE        A directory or URL with SHA256SUMS and the tarballs [default: the directory of this script]
  --prefix DIR  Install the binary in DIR/bin, and man pages and completions in DIR/share [default: /usr/local]
EOF
}

fail() {
    printf 'error: %s\n' "$1" >&2
    exit "${2:-1}"
}

has() {
    command -v "$1" >/dev/null 2>&1
}

# Copies the file $1 from the source to the working directory.
fetch() {
    case $source in
        http://* | https://*)
            if has curl; then
                curl --fail --silent --show-error --location --retry 3 --connect-timeout 20 --speed-time 60 \
                    --proto-redir "=https,${source%%:*}" --output "$work/$1" "$source/$1"
            elif has wget; then
                wget -q -T 60 -O "$work/$1" "$source/$1"
            else
                fail "downloading needs curl or wget; install one of them"
            fi
            ;;
        *) cp -- "$source/$1" "$work/$1" ;;
    esac || fail "cannot get $source/$1"
}

parse() {
    prefix=/usr/local source=
    while [ $# -gt 0 ]; do
        case $1 in
            -h | --help) usage && exit ;;
            --prefix=*) prefix=${1#*=} ;;
            --prefix) prefix=${2:-} && [ $# -gt 1 ] && shift ;;
            -*) fail "unknown option $1; see --help" 2 ;;
            *) [ -z "$source" ] || fail "expected one directory or URL; see --help" 2; source=$1 ;;
        esac
        shift
    done
    case $prefix in
        '') fail "--prefix needs a directory" 2 ;;
        /*) prefix=${prefix%/} ;;
        *) prefix=$PWD/${prefix%/} ;;
    esac
    if [ -z "$source" ]; then
        [ -f "$0" ] || fail "name the directory or URL with the release files: sh -s SOURCE" 2
        source=$(dirname -- "$0")
    fi
    source=${source%/}
}

# Downloads, verifies and unpacks the tarball for this machine, and sets `tree` to its contents.
unpack() {
    fetch SHA256SUMS
    # Accepts CRLF, and the * that marks binary mode.
    tr -d '\r*' <"$work/SHA256SUMS" | grep -E "^[0-9a-f]{64} +phalanx-[^/ ]+-linux-$arch\.tar\.gz\$" >"$work/sum" ||
        fail "$source/SHA256SUMS lists no tarball for $arch"
    [ "$(grep -c . "$work/sum")" = 1 ] || fail "$source/SHA256SUMS lists several versions; keep one per directory"
    read -r expected file <"$work/sum"
    fetch "$file"
    [ "$(sha256sum <"$work/$file")" = "$expected  -" ] ||
        fail "$source/$file does not match its checksum in SHA256SUMS; copy or download both again"
    tar -xzof "$work/$file" -C "$work" || fail "cannot unpack $file in $work; set TMPDIR to use another disk"
    tree=$work/${file%.tar.gz}
}

# On RHEL, sudo does not search /usr/local/bin.
link_for_sudo() {
    case $prefix in */usr/local) link=${prefix%/local}/sbin/phalanx ;; *) return 0 ;; esac
    [ -w "${link%/*}" ] && search_path=$(sudo -n printenv PATH 2>/dev/null) || return 0
    if ! (PATH=$search_path && has phalanx) && ln -sT "$binary" "$link"; then
        printf 'Linked it as %s, where sudo finds it.\n' "$link"
    fi
}

main() {
    parse "$@"
    arch=$(uname -m)
    case $(uname -s)-$arch in
        Linux-x86_64 | Linux-aarch64) ;;
        *) fail "Phalanx runs on Linux on x86_64 or aarch64, not on $(uname -s) on $arch" ;;
    esac
    for tool in tar:tar gzip:gzip sha256sum:coreutils; do
        has "${tool%:*}" || fail "${tool%:*} is missing; install the package ${tool#*:}"
    done

    umask 022
    work='' new='' binary=$prefix/bin/phalanx
    trap 'rm -rf ${work:+"$work"} ${new:+"$new"}' EXIT
    trap 'exit 130' HUP INT TERM
    [ ! -d "$binary" ] || fail "$binary is a directory"
    # Next to the binary, because a rename is atomic only within a file system.
    { mkdir -p "$prefix/bin" && new=$(mktemp "$prefix/bin/.phalanx.XXXXXX"); } 2>/dev/null ||
        fail "cannot write to $prefix/bin; run as root, or choose another directory with --prefix"
    work=$(mktemp -d)
    unpack

    { cp "$tree/bin/phalanx" "$new" && chmod 755 "$new" && sync "$new"; } || fail "cannot write to $prefix/bin"
    "$new" --version >/dev/null ||
        fail "the new binary does not run here, so nothing was changed; it may need a newer glibc, or exec on $prefix"
    cp -R "$tree/share" "$prefix/" || fail "cannot write to $prefix/share"
    mv -f "$new" "$binary"
    printf 'Installed %s as %s\n' "$("$binary" --version)" "$binary"
    link_for_sudo

    found=$(command -v phalanx) || found=
    if [ -z "$found" ]; then
        printf 'Add %s to your PATH.\n' "$prefix/bin"
    elif [ "$(readlink -f "$found")" != "$(readlink -f "$binary")" ]; then
        printf 'warning: %s comes first in your PATH\n' "$found" >&2
    fi
    unit=/etc/systemd/system/phalanx.service
    if grep -qsF "$binary" $unit; then
        echo "The node uses the new binary after: systemctl restart phalanx. Its containers keep running."
    elif [ -e $unit ]; then
        echo "warning: this machine's node runs another binary; see $unit" >&2
    fi
}

main "$@"
