#!/bin/sh
# Writes the configuration of one machine of a cluster, and starts nothing. Run it as root on each machine:
#
#   install.sh ADDRESS CORE...     ADDRESS: the IP address or host name at which the others reach this machine
#                                  CORE: the addresses of the machines with etcd and a metadata process: three, or five
#
# It writes shardkv.toml, host.env and name.env in /etc/shardkv, the units, and where ADDRESS is one of CORE also
# /etc/default/etcd, which Debian's etcd-server reads. DESTDIR is put before all these paths.
set -eu

here=$(CDPATH= cd -- "$(dirname -- "$0")" && pwd)
root="${DESTDIR:-}"
[ $# -ge 2 ] || { echo "Usage: install.sh ADDRESS CORE..." >&2; exit 2; }

fail() { echo "Error: $1" >&2; exit 2; }
bare() { printf '%s\n' "$1" | tr -d '[]'; }
in_url() { case $1 in *:*) echo "[$1]" ;; *) echo "$1" ;; esac; }

for each in "$@"; do
    case $(bare "$each") in
        "" | -* | *[!A-Za-z0-9._:-]*) fail "'$each' is neither an IP address nor a host name." ;;
        *:*:*) ;;
        *:*) fail "Write '$each' without a port." ;;
    esac
done
address=$(bare "$1")
shift

# etcd listens only on IP addresses. Debian resolves a machine's own name to 127.0.1.1, which others cannot reach.
case $address in
    *:* | localhost) ip=$address ;;
    *[!0-9.]*) ip=$(getent ahosts "$address" | awk '$1 !~ /^(127\.|::1$|fe80:)/ { print $1; exit }') ;;
    *) ip=$address ;;
esac
[ -n "$ip" ] || fail "$address does not resolve to an address that other machines can reach. Check /etc/hosts and DNS."

number=0 count=0 clients="" metas="" members=""
for core in "$@"; do
    count=$((count + 1))
    core=$(bare "$core")
    [ "$core" != "$address" ] || number=$count
    core=$(in_url "$core")
    clients="$clients,$core:2379"
    metas="$metas,$core:7401"
    members="$members,etcd-$count=http://$core:2380"
done

mkdir -p "$root/etc/shardkv" "$root/etc/default" "$root/etc/systemd/system/etcd.service.d"
# A machine that is already installed keeps the name under which its nodes run.
[ -e "$root/etc/shardkv/host.env" ] || echo "HOST=$address" >"$root/etc/shardkv/name.env"
sed "s|etcd://[^/]*/|etcd://${clients#,}/|" "$here/../../several-machines.toml" >"$root/etc/shardkv/shardkv.toml"
sed "s|^ADDRESS=.*|ADDRESS=$address|; s|^META=.*|META=${metas#,}|; s|This is the one of .*|Written by install.sh.|" \
    "$here/host.env" >"$root/etc/shardkv/host.env"
cp "$here"/shardkv-*.service "$root/etc/systemd/system/"
echo "Wrote the configuration of $address in $root/etc/shardkv, and the units."
if [ "$number" -gt 0 ]; then
    sed "s|^ETCD_INITIAL_CLUSTER=.*|ETCD_INITIAL_CLUSTER=${members#,}|
         /^ETCD_LISTEN_/s|10\.0\.0\.1|$(in_url "$ip")|
         /ADVERTISE_/s|10\.0\.0\.1|$(in_url "$address")|
         s|^ETCD_NAME=.*|ETCD_NAME=etcd-$number|" "$here/etcd.env" >"$root/etc/default/etcd"
    cp "$here/etcd.conf" "$root/etc/systemd/system/etcd.service.d/shardkv.conf"
    echo "This machine is number $number, with etcd-$number and meta-$number."
fi
