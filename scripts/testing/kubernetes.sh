#!/usr/bin/env bash
# A one-node Kubernetes for tests: control plane, kubelet, containerd, kube-proxy, CoreDNS, and a registry as registry.example.org.
# It has its own namespaces and cgroup subtree, and no route to the outside. Needs root, Debian 12, cgroup v1 and micromamba.
# Usage: scripts/testing/kubernetes.sh DIRECTORY up               installs the tools once and starts it; FAMILY=6 for IPv6 only
#        scripts/testing/kubernetes.sh DIRECTORY run COMMAND...   on the node, where kubectl, helm and the names of Services work
#        scripts/testing/kubernetes.sh DIRECTORY down             stops it; DIRECTORY/logs is kept
set -euo pipefail

[ $# -ge 2 ] || { sed -n '2,6p' "$0" >&2; exit 2; }
self=$(realpath "$0") directory=$(realpath -m "$1") verb=$2
shift 2
version=1.34.3
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}
tools=$cache/kubernetes-$version state=$directory/state logs=$directory/logs
name=isobar-kubernetes-$(printf %s "$directory" | cksum | cut -d' ' -f1)
# Each volume serves one claim.
node=node-1 volumes=20 family=${FAMILY:-4}
if [ "$family" = 6 ]; then
    address=fd90::1 host="[fd90::1]" pods=fd91::/64 services=fd92::/112 api=fd92::1
else
    address=10.90.0.1 host=10.90.0.1 pods=10.91.0.0/24 services=10.92.0.0/24 api=10.92.0.1
fi

# The hierarchies of cgroup v1, each with the directory of the cgroup that this process is in.
hierarchies() {
    local controllers path
    while IFS=: read -r _ controllers path; do
        [ -n "$controllers" ] && echo "$controllers /sys/fs/cgroup/${controllers#name=}${path%/}"
    done </proc/self/cgroup
    true
}

# A clean environment: no proxy of the machine, and the unpacked binaries first.
clean=(env -i "HOME=$state/home" "KUBECONFIG=$state/admin.conf" "FAMILY=$family" "ISOBAR_CACHE=$cache" "SSL_CERT_FILE=$state/ca.crt"
    "PATH=$tools/bin:$tools/conda/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin")

on_node() {
    nsenter --target "$(cat "$state/pid")" --net --mount --pid --uts --ipc env --chdir="$PWD" "${clean[@]}" "$@"
}

wait_for() { # wait_for WHAT COMMAND...
    local what=$1
    shift
    for _ in $(seq 180); do
        "$@" >/dev/null 2>&1 && return
        sleep 1
    done
    echo "timed out waiting for $what: see $logs" >&2
    return 1
}

install_tools() {
    command -v micromamba >/dev/null || { echo "micromamba, which installs Kubernetes, was not found" >&2; exit 1; }
    echo "installing Kubernetes $version in $tools, once"
    rm -rf "$tools"
    mkdir -p "$tools"/{bin,debs,debian,pause}
    micromamba create --yes --quiet --prefix "$tools/conda" --override-channels --channel conda-forge \
        kubernetes-{server,node,client}=="$version" kubernetes-helm==4.2.0 etcd coredns
    # Unpacked instead of installed, so that no service starts.
    apt-get update -qq
    (cd "$tools/debs" && apt-get download -qq containerd runc containernetworking-plugins docker-registry iptables libip{4,6}tc2 libxtables12)
    for package in "$tools"/debs/*.deb; do dpkg-deb --extract "$package" "$tools/debian"; done
    local libraries program
    libraries=$(dirname "$(find "$tools/debian" -name libxtables.so.12)")
    for program in {iptables,ip6tables}{,-save,-restore}; do
        printf '#!/bin/sh\nLD_LIBRARY_PATH=%s XTABLES_LIBDIR=%s/xtables exec %s %s "$@"\n' \
            "$libraries" "$libraries" "$tools/debian/usr/sbin/xtables-legacy-multi" "$program" >"$tools/bin/$program"
        chmod +x "$tools/bin/$program"
    done
    gcc -static -Os -x c -o "$tools/pause/pause" - <<'C'
#include <signal.h>
#include <unistd.h>
static void end(int number) { (void)number; _exit(0); }
int main(void) { signal(SIGTERM, end); signal(SIGINT, end); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
C
    touch "$tools/complete"
}

image() { # image NAME TREE COMMAND
    local work
    work=$(mktemp -d "$state/image.XXXXXX")
    tar --directory "$2" --owner=0 --group=0 --create --file "$work/layer.tar" .
    printf '{"architecture": "%s", "os": "linux", "config": {"User": "65535", "Entrypoint": ["%s"]},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$3" "$(sha256sum "$work/layer.tar" | cut -d' ' -f1)" >"$work/config.json"
    printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$1" >"$work/manifest.json"
    tar --directory "$work" --create --file "$work/image.tar" manifest.json config.json layer.tar
    on_node ctr --namespace k8s.io images import "$work/image.tar" >/dev/null
    rm -r "$work"
}

configure() {
    cd "$state"
    openssl req -x509 -newkey rsa:2048 -nodes -days 365 -subj /CN=one-node -keyout ca.key -out ca.crt
    certificate() { # certificate FILE SUBJECT [NAMES]
        openssl req -x509 -newkey rsa:2048 -nodes -days 365 -CA ca.crt -CAkey ca.key -subj "$2" -keyout "$1.key" -out "$1.crt" \
            -addext basicConstraints=critical,CA:FALSE ${3:+-addext "subjectAltName=$3"}
    }
    certificate api /CN=api "IP:$address,IP:$api,DNS:kubernetes,DNS:kubernetes.default,DNS:kubernetes.default.svc"
    certificate registry /CN=registry DNS:registry.example.org
    certificate admin /O=system:masters/CN=admin
    certificate kubelet "/O=system:nodes/CN=system:node:$node"
    openssl genrsa -out accounts.key 2048
    for user in admin kubelet; do
        cat >"$user.conf" <<YAML
apiVersion: v1
kind: Config
clusters: [{name: one, cluster: {server: "https://$host:6443", certificate-authority: $state/ca.crt}}]
users: [{name: $user, user: {client-certificate: $state/$user.crt, client-key: $state/$user.key}}]
contexts: [{name: one, context: {cluster: one, user: $user}}]
current-context: one
YAML
    done
    chmod 600 ./*.conf
    cat >containerd.toml <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs",
  "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs"]
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "pause:1"
  # No pod is safer from the OOM killer than the machine's other processes; it also needs no CAP_SYS_RESOURCE then.
  restrict_oom_score_adj = true
  disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "$tools/debian/usr/lib/cni"
  conf_dir = "$state/cni"
TOML
    cat >cni/pods.conflist <<JSON
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "ranges": [[{"subnet": "$pods"}]]}}]}
JSON
    cat >kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $state/ca.crt}}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
clusterDNS: ["$address"]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/kubelet/volume-plugins
failSwapOn: false
failCgroupV1: false
# It changes no setting of the kernel, evicts nothing, and deletes no image, whatever others do to memory and disk.
protectKernelDefaults: true
oomScoreAdj: 0
evictionHard: {memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
YAML
    cat >kube-proxy.yaml <<YAML
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $state/admin.conf}
mode: iptables
bindAddress: "$address"
clusterCIDR: "$pods"
oomScoreAdj: 0
# The size of the table of connections is the whole machine's.
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
YAML
    cat >registry.yaml <<YAML
version: 0.1
storage: {filesystem: {rootdirectory: $state/registry}}
http: {addr: "127.0.0.1:443", tls: {certificate: registry.crt, key: registry.key}}
YAML
    echo "127.0.0.1 localhost registry.example.org" >hosts
    # As kubeadm's, without a forwarder.
    cat >Corefile <<TEXT
.:53 {
    bind $address
    errors
    prometheus $host:9153
    kubernetes cluster.local in-addr.arpa ip6.arpa {
        kubeconfig $state/admin.conf one
        pods insecure
        ttl 30
    }
    cache 30
}
TEXT
    printf 'nameserver %s\nsearch svc.cluster.local cluster.local\noptions ndots:5\n' "$address" >resolv.conf
}

# Process 1 of the node. When it ends, the kernel ends all others, and the mounts go with them.
init() {
    cd "$state"
    # Nothing that is mounted here shows outside; the kubelet wants its mounts shared with containerd.
    mount --make-rprivate /
    mount --make-rshared /
    hostname "$node"
    mount -t tmpfs tmpfs /run
    mount --bind var/lib /var/lib
    mount --bind var/log /var/log
    mount --bind hosts /etc/hosts
    mount --bind resolv.conf /etc/resolv.conf
    # In the namespace of cgroups, the own subtree is the root.
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r controllers _; do
        mkdir "/sys/fs/cgroup/${controllers#name=}"
        mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done < <(hierarchies)
    # These belong to the whole machine, and a kubelet insists on them: it is shown plain files.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp /run/setting.XXXXXX)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    # These belong to the network namespace.
    for setting in ipv4/ip_forward ipv6/conf/all/forwarding bridge/bridge-nf-call-iptables bridge/bridge-nf-call-ip6tables; do
        echo 1 >"/proc/sys/net/$setting"
    done

    start() { "$@" >"$logs/$1.log" 2>&1 & }
    start etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
    start docker-registry serve registry.yaml
    start containerd --config containerd.toml
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$address" --service-cluster-ip-range "$services" \
        --authorization-mode Node,RBAC --client-ca-file ca.crt --tls-cert-file api.crt --tls-private-key-file api.key \
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file accounts.key \
        --service-account-signing-key-file accounts.key --kubelet-client-certificate admin.crt --kubelet-client-key admin.key \
        --kubelet-preferred-address-types InternalIP
    wait_for "the API server" kubectl get --raw /readyz
    local own=(--kubeconfig admin.conf --authentication-kubeconfig admin.conf --authorization-kubeconfig admin.conf
        --authentication-skip-lookup --leader-elect=false)
    start kube-controller-manager "${own[@]}" --root-ca-file ca.crt --service-account-private-key-file accounts.key \
        --flex-volume-plugin-dir /var/lib/kubelet/volume-plugins
    start kube-scheduler "${own[@]}"
    start kubelet --config kubelet.yaml --kubeconfig kubelet.conf --node-ip "$address"
    start kube-proxy --config kube-proxy.yaml
    start coredns -conf Corefile
    while true; do sleep 3600 & wait $! || true; done
}

# Volumes of the kind `local`, since a kubelet gives those to the pod's fsGroup, and those of the kind `hostPath` not.
make_volumes() {
    cat <<YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
YAML
    for number in $(seq "$volumes"); do
        mkdir "$state/volumes/$number"
        cat <<YAML
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: local-$number}
spec:
  storageClassName: local
  capacity: {storage: 500Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $state/volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$node]}]}]}}
YAML
    done
}

up() {
    [ "$(id -u)" -eq 0 ] || { echo "this needs root" >&2; exit 1; }
    [ -d /sys/fs/cgroup/memory ] || { echo "this machine has no cgroup v1" >&2; exit 1; }
    [ -e "$tools/complete" ] || install_tools
    mkdir -p "$directory"
    mkdir "$state"
    mkdir -p "$logs" "$state"/{home,cni,volumes,var/lib,var/log}
    (configure) 2>"$logs/configure.log"
    ip netns add "$name"
    ip -n "$name" link set lo up
    # A bridge without ports holds the node's address: not every kernel has dummy interfaces.
    ip -n "$name" link add node0 type bridge
    local at_once=()
    [ "$family" = 4 ] || at_once=(nodad)
    ip -n "$name" address add "$address" dev node0 "${at_once[@]}"
    ip -n "$name" link set node0 up
    ip -n "$name" route add "$services" dev node0
    # Below the cgroups that this process is in, so that their limits hold on.
    while read -r controllers parent; do
        mkdir "$parent/$name"
        echo "$parent/$name" >>"$state/cgroups"
        if [ "$controllers" = cpuset ]; then
            for file in cpuset.cpus cpuset.mems; do cat "$parent/$file" >"$parent/$name/$file"; done
        fi
    done < <(hierarchies)
    (
        while read -r cgroup; do echo "$BASHPID" >"$cgroup/cgroup.procs"; done <"$state/cgroups"
        exec setsid ip netns exec "$name" unshare --cgroup --mount --pid --uts --ipc --fork --kill-child --mount-proc \
            "${clean[@]}" "$self" "$directory" init
    ) </dev/null >"$logs/init.log" 2>&1 &
    local outer=$!
    wait_for "process 1" pgrep --parent "$outer"
    pgrep --parent "$outer" >"$state/pid"
    wait_for "the API server" on_node kubectl get --raw /readyz
    image pause:1 "$tools/pause" /pause
    wait_for "the node" on_node kubectl wait --for=condition=Ready "node/$node" --timeout=1s
    wait_for "the default account" on_node kubectl get serviceaccount default
    make_volumes | on_node kubectl apply --filename - >/dev/null
}

down() {
    if [ -s "$state/pid" ] && [ "$(ip netns identify "$(cat "$state/pid")" 2>/dev/null)" = "$name" ]; then
        kill -KILL "$(cat "$state/pid")"
        wait_for "the end of process 1" test ! -e "/proc/$(cat "$state/pid")/ns/net"
    fi
    if [ -s "$state/cgroups" ]; then
        while read -r cgroup; do
            [ ! -d "$cgroup" ] || wait_for "the end of $cgroup" find "$cgroup" -depth -type d -delete
        done <"$state/cgroups"
    fi
    [ ! -e "/run/netns/$name" ] || ip netns delete "$name"
    rm -rf --one-file-system "$state"
}

case $verb in
up | down | init) "$verb" ;;
run) on_node "$@" ;;
*) echo "unknown: $verb" >&2; exit 2 ;;
esac
