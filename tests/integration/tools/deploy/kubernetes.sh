# Turn the Docker machine at 10.0.0.1 into a Kubernetes node with its own control plane. The programs are on PATH.
mkdir /srv/node; mount -t tmpfs tmpfs /srv/node; cd /srv/node
start() { systemd-run -q --same-dir -E PATH -p Restart=always -u "node-$1" "$(which "$1")" "${@:2}"; }

cat > containerd.toml <<END
version = 3
root = "/srv/node/containerd"
state = "/run/node-containerd"
grpc.address = "/run/node.sock"
[plugins."io.containerd.cri.v1.images"]
pinned_images.sandbox = "docker.io/library/pause:1"
[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true
cni = {bin_dirs = ["/usr/lib/cni"], conf_dir = "/srv/node/cni"}
END
mkdir cni; cat > cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
    "type": "bridge", "bridge": "pods", "isDefaultGateway": true, "hairpinMode": true,
    "ipam": {"type": "host-local", "subnet": "10.1.0.0/24"}
}]}
END
start containerd --config containerd.toml
until [ -S /run/node.sock ]; do sleep 1; done
docker save my-agent:1 pause:1 | ctr -a /run/node.sock -n k8s.io images import --local -
systemctl stop docker.socket docker containerd
iptables -P FORWARD ACCEPT
ip route add 10.2.0.0/24 dev host0  # Services.

echo secret,admin,admin,system:masters > tokens.csv
openssl genrsa -out accounts.key
start etcd
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.0.0.1 --cert-dir=. \
    --service-cluster-ip-range=10.2.0.0/24 --token-auth-file=tokens.csv --authorization-mode=RBAC \
    --service-account-{key-file=accounts.key,signing-key-file=accounts.key,issuer=https://10.0.0.1} \
    --kubelet-preferred-address-types=InternalIP
until [ -s apiserver.key ]; do sleep 1; done
kubectl config set-cluster test --server=https://10.0.0.1:6443 --certificate-authority=apiserver.crt
kubectl config set-credentials admin --token=secret
kubectl config set-context test --cluster=test --user=admin --namespace=fleet
kubectl config use-context test
until kubectl get --raw /readyz; do sleep 1; done

# The kubelet insists on these values. They belong to the real machine, so show it files instead.
for each in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${each#*=}" > "$(basename "$each")"; mount --bind "$(basename "$each")" "/proc/sys/${each%=*}"
done
ln -s /proc/kmsg /dev/kmsg
cat > kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/node.sock
clusterDNS: [10.0.0.1]
clusterDomain: cluster.local
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
END
echo ".:53 {
    kubernetes cluster.local {
        kubeconfig $HOME/.kube/config test
    }
}" > Corefile
printf 'nameserver 10.0.0.1\nsearch cluster.local\noptions ndots:5\n' > /etc/resolv.conf
access=--kubeconfig=$HOME/.kube/config
start kube-controller-manager "$access" --leader-elect=false --root-ca-file=apiserver.crt
start kube-scheduler "$access" --leader-elect=false
start kube-proxy "$access" --oom-score-adj=0 --conntrack-{max-per-core,tcp-timeout-{established,close-wait}}=0
start kubelet "$access" --config=kubelet.yaml --root-dir=/srv/node/kubelet --node-ip=10.0.0.1
start coredns

for number in 1 2 3 4 5 6; do
    mkdir "volume-$number"
    kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 50Gi}
  local: {path: $PWD/volume-$number}
  nodeAffinity: {required: {nodeSelectorTerms: [matchExpressions: [{key: kubernetes.io/os, operator: Exists}]]}}
END
done
