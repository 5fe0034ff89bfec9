#!/bin/sh
# Runs on the machine that the benchmark gives to kubeadm. `prepare` imports the images and powers off.
# `init` creates the cluster.
set -eu
files=/run/kubeadm-files
export PATH="$files:/run/kubeboot/slot/bin:/usr/sbin:/usr/bin"

cp -a "$files/config" /run/kubeboot/
systemctl start containerd.service

if [ "$1" = prepare ]; then
    for archive in /run/kubeboot/slot/images/kubeboot.tar "$files"/*.tar; do
        ctr --namespace k8s.io images import --local --label io.cri-containerd.pinned=pinned "$archive"
    done
    for image in $(kubeadm config images list --config "$files/kubeadm.yaml"); do
        ctr --namespace k8s.io images tag --local kubeboot-tests.local/programs:1 "$image"
    done
    exec systemctl poweroff
fi

# kubeadm looks the machine's name up, and would wait for a name server that does not exist.
echo node >/proc/sys/kernel/hostname
echo "127.0.1.1 node" >>/etc/hosts
mkdir -p /etc/kubernetes/pki
cp "$files/ca.crt" "$files/ca.key" /etc/kubernetes/pki/
# kubeadm has systemd read the units again before it starts this one.
cat >/run/systemd/system/kubelet.service <<'UNIT'
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/run/kubeboot/slot/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
    --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS
Restart=always
UNIT
kubeadm init --config "$files/kubeadm.yaml" --skip-token-print
exec flanneld --kubeconfig=/etc/kubernetes/admin.conf --node-name=node
