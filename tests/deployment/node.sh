#!/usr/bin/env bash
# A test node: private namespaces whose network has no link to the outside. node.py starts it.
#
# Usage: node.sh UNPACKED_PACKAGES ADDRESS SHARED_DIRECTORY...
#
# Prints the node's first process and its cgroup, and ends when standard input is closed. The kernel
# then kills the node's processes, and its mounts, files, interfaces and firewall rules go with them.
set -Eeuo pipefail
trap 'echo "this machine refuses: $BASH_COMMAND" >&2' ERR
packages=$1
address=$2
shared=("${@:3}")

remove_cgroup() {
  find "$1" -depth -type d -exec rmdir {} + 2>/dev/null || [ ! -d "$1" ]
}

end_node() {
  kill -KILL "$unshare" 2>/dev/null || true
  for _ in $(seq 600); do
    remove_cgroup "$own" && return
    sleep 0.1
  done
  echo "cannot remove $own" >&2
}

# This part stays outside the node, in order to remove its cgroup.
if [ -z "${NODE_CGROUP:-}" ]; then
  tree=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
  parent=$tree$(sed -n 's/^0:://p' /proc/self/cgroup)
  # If this script was killed as well, it has left an empty cgroup.
  for stale in "$parent"/rotator-test-node-*; do
    [ -d "/proc/${stale##*-}" ] || remove_cgroup "$stale" || true
  done
  own=$parent/rotator-test-node-$$
  unshare=
  trap end_node EXIT
  # With two levels, the node has no controllers on any machine, and so sets no limits.
  mkdir "$own" "$own/node"
  (
    echo "$BASHPID" >"$own/node/cgroup.procs"
    NODE_CGROUP=$own/node exec unshare --mount --net --pid --uts --ipc --cgroup --fork \
      --kill-child --propagation private "$0" "$@"
  ) <&0 &
  unshare=$!
  wait "$unshare" || true
  unshare=
  exit
fi

# Everything below would change the machine itself outside the namespaces.
[ "$$" -eq 1 ]
read -r outer_pid _ </proc/self/stat
mount -t proc proc /proc
hostname node
umount --recursive /sys/fs/cgroup
mount -t sysfs -o ro sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
# The mounts below may hide a shared directory, such as a checkout in /var/lib.
declare -A descriptors
for directory in "${shared[@]}"; do
  exec {descriptor}<"$directory"
  descriptors[$directory]=$descriptor
done
mount -t tmpfs -o mode=755 tmpfs /run

# The kubelet and dockerd change kernel settings of the whole machine. Only those of the network
# belong to the node.
for directory in /proc/sys/*; do
  [ "$directory" = /proc/sys/net ] || mount --bind -o ro "$directory" "$directory"
done
# The kubelet does not start without these values, so it sees private files.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run)
  echo "${setting#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done

# Add the unpacked packages. Writes to these directories stay in memory.
for name in etc opt usr; do
  layer=/run/overlay/$name
  mkdir -p "$layer/upper" "$layer/work"
  lower=/$name
  [ ! -d "$packages/$name" ] || lower=$packages/$name:$lower
  mount -t overlay -o "lowerdir=$lower,upperdir=$layer/upper,workdir=$layer/work" overlay "/$name"
done
# Hide the data, settings and plugins of the machine's own Docker and Kubernetes.
for directory in /var/{lib,log,tmp} /etc/{cni,docker} /usr/{,local/}{lib,libexec}/docker; do
  mkdir -p "$directory"
  mount -t tmpfs -o mode=755 tmpfs "$directory"
done
for directory in "${shared[@]}"; do
  mkdir -p "$directory"
  mount --no-canonicalize --bind "/proc/1/fd/${descriptors[$directory]}" "$directory"
done
mount --make-rshared /

for name in ip{,6}tables{,-save,-restore}; do
  ln -sf xtables-nft-multi "/usr/sbin/$name"
done
rm -f /etc/hosts /etc/resolv.conf
printf '127.0.0.1 localhost\n%s node registry.example.com\n' "$address" >/etc/hosts
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
ip link set lo up
ip link add cni0 type bridge
ip address add "$address/24" dev cni0
ip link set cni0 up

echo "$outer_pid $NODE_CGROUP"
exec catatonit -- cat >/dev/null
