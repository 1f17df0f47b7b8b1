#!/usr/bin/env bash
# The first process of a node, which kube_cluster.py starts in new namespaces. It takes the place of systemd.
#   boot.sh NUMBER WORK CNI_PLUGINS CGROUP_CONTROLLER...
set -euo pipefail
number=$1 work=$2 plugins=$3
shift 3
dir=$work/n$number
[ $$ -eq 1 ] || { echo "this script mounts over /etc and /var: only kube_cluster.py may start it" >&2; exit 2; }

hostname "n$number"
for name in etc usr; do
    mkdir -p "$dir/$name" "$dir/$name-work"
    mount -t overlay overlay -o "lowerdir=/$name,upperdir=$dir/$name,workdir=$dir/$name-work" "/$name"
done
mkdir -p "$dir"/var/{backups,lib,log,tmp}
mount --bind "$dir/var" /var
mount -t tmpfs tmpfs /run
ln -sfn /run /var/run
mount -t tmpfs tmpfs /sys/fs/cgroup
for name; do
    mkdir "/sys/fs/cgroup/$name"
    mount -t cgroup -o "${name/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$name"
done

# The kubelet would set these for the whole machine. It gets ordinary files with the values that it wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    name=$(mktemp -p /run)
    echo "${setting#*=}" >"$name"
    mount --bind "$name" "/proc/sys/${setting%=*}"
done
mount --bind /dev/null /dev/kmsg
mount --make-rshared /

echo 1 >/proc/sys/net/ipv4/ip_forward
rm -f /etc/resolv.conf
echo "nameserver 127.0.0.1" >/etc/resolv.conf
printf '%032d\n' "$number" >/etc/machine-id
printf '%s\n' "127.0.0.1 localhost" "10.77.0.$number n$number" >/etc/hosts
mkdir -p /etc/cni/net.d /etc/containerd
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": {
  "type": "host-local", "dataDir": "/run/cni-addresses", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >/etc/containerd/config.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/k8s/pause:3.10.1"
restrict_oom_score_adj = true
cni.bin_dir = "$plugins"
END

containerd >>/var/log/containerd.log 2>&1 &
until ctr version >/dev/null 2>&1; do sleep 0.5; done
touch "$dir/booted"

while sleep 1; do
    [ -e /var/lib/kubelet/config.yaml ] || continue
    kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf --housekeeping-interval 50s \
        --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf --node-ip "10.77.0.$number" || true
done >>/var/log/kubelet.log 2>&1 &

until [ -e "$work/admin.conf" ]; do sleep 1; done
# The size of the conntrack table is a setting of the whole machine, too.
kube-proxy --kubeconfig "$work/admin.conf" --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0 --oom-score-adj 0 \
    >>/var/log/kube-proxy.log 2>&1 &
wait
