//! A Kubernetes cluster without a pod network, as `kubeadm init` and `kubeadm join` leave it. Its components run as
//! plain processes, so that no image is ever pulled.

use std::{net::IpAddr, thread};

use anyhow::Result;
use netdb_tests::image;

use crate::lab::{CLIENT, HostNumber, Lab, check_response, eventually, programs, request};

const CONTAINERD: &str = r#"version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example/test:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/opt/cni/bin", conf_dir = "/etc/cni/net.d" }
"#;
const KUBELET: &str = "---
{ apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, cgroupDriver: cgroupfs, failSwapOn: false,
  failCgroupV1: false, oomScoreAdj: 0, authentication: { x509: { clientCAFile: /etc/ca.crt } },
  clusterDNS: [10.96.0.10], imageGCHighThresholdPercent: 100, evictionHard: { nodefs.available: 0% },
  localStorageCapacityIsolation: false }";
/// Packs the test image in the format of `docker save`.
const PACK_IMAGE: &str = r#"
printf '{"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"], "Cmd": ["sleep", "inf"]},
  "rootfs": {"type": "layers", "diff_ids": ["sha256:%.64s"]}}' "$(sha256sum image.tar)" >config.json
echo '[{"Config": "config.json", "RepoTags": ["registry.example/test:1"], "Layers": ["image.tar"]}]' >manifest.json
tar -cf test.tar manifest.json config.json image.tar"#;
const PKI: &str = "/etc/kubernetes/pki";

/// Where a command runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    Host(HostNumber),
    Pod(&'static str),
}

pub(crate) struct Cluster {
    pub(crate) lab: Lab,
    dual_stack: bool,
    proxy_mode: &'static str,
}

impl Cluster {
    /// Starts the control plane on host 1, and nodes on hosts 1 and 2.
    pub(crate) fn start(test: &str, dual_stack: bool) -> Option<Self> {
        let mut cluster = Self { lab: Lab::start(test)?, dual_stack, proxy_mode: "iptables" };
        cluster.lab.run(CLIENT, PACK_IMAGE);
        image::build(&programs(), &cluster.lab.folder().join("netnode.tar")).unwrap();
        cluster.start_control_plane();
        cluster.add_node(1);
        cluster.add_node(2);
        cluster.lab.wait(CLIENT, "kubectl get serviceaccount default");
        Some(cluster)
    }

    fn start_control_plane(&mut self) {
        let (pods, services) = (self.pod_subnets(), self.per_family("10.96.0.0/16", "fd96::/112"));
        // kubeadm looks up the latest release unless it is given a version.
        let certificates = format!(
            "version=$(kubeadm version -o short | grep -o '^v[0-9.]*')
             kubeadm init phase certs all --kubernetes-version $version
             kubeadm init phase kubeconfig super-admin --kubernetes-version $version
             cp /etc/kubernetes/super-admin.conf admin.conf; cp {PKI}/ca.crt ."
        );
        self.lab.run(1, &certificates);
        self.lab.spawn(1, "etcd", "etcd --data-dir /var/lib/etcd");
        let api_server = format!(
            "kube-apiserver --etcd-servers http://127.0.0.1:2379 --service-cluster-ip-range {services} \
             --allow-privileged --authorization-mode Node,RBAC --client-ca-file ca.crt \
             --tls-cert-file {PKI}/apiserver.crt --tls-private-key-file {PKI}/apiserver.key \
             --kubelet-preferred-address-types InternalIP \
             --kubelet-client-certificate {PKI}/apiserver-kubelet-client.crt \
             --kubelet-client-key {PKI}/apiserver-kubelet-client.key \
             --service-account-key-file {PKI}/sa.pub --service-account-signing-key-file {PKI}/sa.key \
             --service-account-issuer https://kubernetes.default.svc.cluster.local"
        );
        self.lab.spawn(1, "api-server", &api_server);
        self.lab.wait(CLIENT, "kubectl get --raw /readyz");
        self.kubectl("create clusterrolebinding api --clusterrole cluster-admin --user kube-apiserver-kubelet-client");
        let flags = "--kubeconfig admin.conf --leader-elect=false --secure-port 0";
        let controllers = format!(
            "kube-controller-manager {flags} --allocate-node-cidrs --cluster-cidr {pods} --root-ca-file ca.crt \
             --service-cluster-ip-range {services} --service-account-private-key-file {PKI}/sa.key"
        );
        self.lab.spawn(1, "controllers", &controllers);
        self.lab.spawn(1, "scheduler", &format!("kube-scheduler {flags}"));
    }

    /// Makes a running host a node, or starts the node again after a reboot.
    pub(crate) fn add_node(&mut self, host: HostNumber) {
        self.lab.write(host, "/etc/containerd/config.toml", CONTAINERD);
        self.lab.write(host, "/etc/kubelet.yaml", KUBELET);
        self.lab.run(host, "cp ca.crt /etc; install -D -t /opt/cni/bin /usr/lib/cni/loopback");
        self.lab.spawn(host, "containerd", "containerd");
        for image in ["test.tar", "netnode.tar"] {
            self.lab.wait(host, &format!("ctr --namespace k8s.io images import '{image}'"));
        }
        let addresses = self.per_family(&format!("192.0.2.{host}"), &format!("2001:db8::{host}"));
        let kubelet = format!(
            "kubelet --config /etc/kubelet.yaml --kubeconfig admin.conf --node-ip {addresses}"
        );
        self.lab.spawn(host, "kubelet", &kubelet);
        self.lab.wait(CLIENT, &format!("kubectl get node host{host}"));
        self.start_proxy(host);
    }

    /// Replaces kube-proxy and its rules on hosts 1 and 2.
    pub(crate) fn switch_proxy_mode(&mut self, mode: &'static str) {
        let old = std::mem::replace(&mut self.proxy_mode, mode);
        for host in [1, 2] {
            self.lab.run(host, &format!("kill -KILL $(cat /run/proxy-{old}.test-pid)"));
            self.lab.wait(host, "kube-proxy --cleanup");
            self.start_proxy(host);
        }
    }

    fn start_proxy(&mut self, host: HostNumber) {
        let (mode, pods) = (self.proxy_mode, self.pod_subnets());
        // Stop kube-proxy from resizing the conntrack table, which would affect the whole machine.
        let proxy = format!(
            "kube-proxy --kubeconfig admin.conf --proxy-mode {mode} --cluster-cidr {pods} \
             --conntrack-max-per-core 0 --oom-score-adj 0"
        );
        self.lab.spawn(host, &format!("proxy-{mode}"), &proxy);
    }

    fn pod_subnets(&self) -> String {
        self.per_family("10.244.0.0/16", "fd44::/56")
    }

    fn per_family(&self, ipv4: &str, ipv6: &str) -> String {
        if self.dual_stack { format!("{ipv4},{ipv6}") } else { ipv4.to_owned() }
    }

    #[track_caller]
    pub(crate) fn kubectl(&self, arguments: &str) -> String {
        self.lab.run(CLIENT, &format!("kubectl {arguments}"))
    }

    pub(crate) fn apply(&self, yaml: &str) {
        self.lab.write(CLIENT, "applied.yaml", &format!("---\n{yaml}"));
        self.kubectl("apply -f applied.yaml");
    }

    /// Waits until the current version of netnode's pod is ready on every node.
    #[track_caller]
    pub(crate) fn wait_for_rollout(&self) {
        self.kubectl("-n kube-system rollout status daemonset netnode");
    }

    /// Starts a test pod with additional fields in its spec and its container, and a service with the same name.
    pub(crate) fn pod(&self, name: &str, host: HostNumber, spec: &str, container: &str) {
        self.apply(&format!(
            "{{ apiVersion: v1, kind: Pod, metadata: {{ name: {name}, labels: {{ pod: {name} }} }}, spec: {{
               containers: [{{ name: main, image: 'registry.example/test:1', command: [serve], {container} }}],
               nodeName: host{host}, {spec} }} }}"
        ));
        self.service(name, name, "");
    }

    pub(crate) fn service(&self, name: &str, pod: &str, spec: &str) {
        self.apply(&format!(
            "{{ apiVersion: v1, kind: Service, metadata: {{ name: {name} }}, spec: {{
               ports: [{{ name: tcp80, port: 80 }}, {{ name: udp80, port: 80, protocol: UDP }}, {{ name: http, port: 82 }},
                       {{ name: tcp81, port: 81 }}, {{ name: udp81, port: 81, protocol: UDP }}],
               selector: {{ pod: {pod} }}, type: NodePort, ipFamilyPolicy: PreferDualStack, {spec} }} }}"
        ));
    }

    #[track_caller]
    pub(crate) fn wait_for_pods(&self) {
        self.kubectl("wait pod --all --for condition=Ready --timeout -1s");
    }

    #[track_caller]
    pub(crate) fn field(&self, object: &str, path: &str) -> String {
        self.kubectl(&format!("get {object} -o 'jsonpath={{{path}}}'"))
    }

    /// A pod's IPv4 address if `family` is 0, or its IPv6 address if it is 1.
    pub(crate) fn pod_ip(&self, pod: &str, family: usize) -> IpAddr {
        self.field(&format!("pod {pod}"), &format!(".status.podIPs[{family}].ip")).parse().unwrap()
    }

    pub(crate) fn cluster_ip(&self, service: &str, family: usize) -> IpAddr {
        self.field(&format!("service {service}"), &format!(".spec.clusterIPs[{family}]"))
            .parse()
            .unwrap()
    }

    /// The node port for a service's port, which Kubernetes allocates once for both TCP and UDP.
    pub(crate) fn node_port(&self, service: &str, port: u16) -> u16 {
        let path = format!(r#".spec.ports[?(@.name=="tcp{port}")].nodePort"#);
        self.field(&format!("service {service}"), &path).parse().unwrap()
    }

    pub(crate) fn try_run(&self, origin: Origin, script: &str) -> Result<String> {
        match origin {
            Origin::Host(host) => self.lab.try_run(host, script),
            Origin::Pod(pod) => {
                self.lab.try_run(CLIENT, &format!("kubectl exec {pod} -- sh -c '{script}'"))
            }
        }
    }

    /// Waits until requests from `origin` to `address` are answered by `server` over both TCP and UDP. If `source` is
    /// given, the server must see it as the client's address.
    #[track_caller]
    pub(crate) fn assert_reaches(
        &self,
        origin: Origin,
        address: &str,
        server: &str,
        source: Option<IpAddr>,
    ) {
        println!("{origin:?} to {server} at {address}");
        for protocol in ["TCP", "UDP"] {
            let script = request(&format!("{protocol}:{address}"));
            eventually(|| check_response(&self.try_run(origin, &script)?, server, source));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            let script = "kubectl get pods,events -A -o wide
                          kubectl -n kube-system logs -l app=netnode --prefix --tail 30 --ignore-errors";
            eprintln!(
                "{}",
                self.lab.try_run(CLIENT, script).unwrap_or_else(|error| error.to_string())
            );
        }
    }
}
