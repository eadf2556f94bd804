//! Runs containerd on a test host, and manages pods through CRI as the kubelet does.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};

use super::{IMAGE, Machine};
use crate::{command::run, node::Node, wait::until};

impl Machine {
    /// Starts containerd with this node's network `shop`. `image` is the path of a saved image for pod
    /// sandboxes.
    pub async fn start_containerd(&mut self, node: &Node, image: &str) -> Result<()> {
        self.install_cni(node)?;
        let folder = self.folder().display().to_string();
        let config = format!(
            "version = 2\nroot = \"{folder}/containerd\"\nstate = \"/run/containerd\"\n\
             [grpc]\naddress = \"{folder}/containerd.sock\"\n\
             [plugins.\"io.containerd.grpc.v1.cri\"]\nsandbox_image = \"localhost/{IMAGE}:latest\"\n\
             restrict_oom_score_adj = true\n\
             [plugins.\"io.containerd.grpc.v1.cri\".cni]\nbin_dir = \"{folder}/cni\"\nconf_dir = \"{folder}/net.d\"\n"
        );
        let (file, socket) =
            (format!("{folder}/containerd.toml"), format!("{folder}/containerd.sock"));
        fs::write(&file, config)?;
        self.start("containerd", Command::new("containerd").args(["--config", &file]))?;
        let import =
            ["ctr", "--address", &socket, "--namespace", "k8s.io", "images", "import", image];
        until("containerd has the image", async || self.run(&import).await).await?;
        Ok(())
    }

    /// Runs a pod, in the Kubernetes namespace `test`, and returns its id.
    pub async fn run_pod(&self, name: &str) -> Result<String> {
        let uid = format!("uid of {name}");
        let of_pod = [field(1, name), field(2, uid), field(3, "test")].concat();
        let linux = field(1, format!("/{}", self.cgroup()));
        // Equivalent to setting the name server in the pod's dnsConfig.
        let dns = field(1, "127.0.0.11");
        let config =
            [field(1, of_pod), field(2, name), field(3, "/run"), field(4, dns), field(8, linux)]
                .concat();
        let told = self.call_cri("RunPodSandbox", &field(1, config)).await?;
        let id = told.split(|c: char| !c.is_ascii_hexdigit()).find(|word| word.len() == 64);
        Ok(id.with_context(|| told.clone())?.to_owned())
    }

    /// Runs a program in a pod; returns its output.
    pub async fn run_in_pod(&self, id: &str, words: &[&str]) -> Result<String> {
        let socket = self.folder().join("containerd.sock").display().to_string();
        let exec = ["ctr", "--address", &socket, "--namespace", "k8s.io", "tasks", "exec"];
        self.run(&[&exec[..], &["--exec-id", "test", id], words].concat()).await
    }

    /// Stops and removes a pod. The stop request is sent twice, as the kubelet does.
    pub async fn remove_pod(&self, id: &str) -> Result<()> {
        for method in ["StopPodSandbox", "StopPodSandbox", "RemovePodSandbox"] {
            self.call_cri(method, &field(1, id)).await?;
        }
        Ok(())
    }

    /// Calls a gRPC method of containerd. Returns the raw response, including headers.
    async fn call_cri(&self, method: &str, message: &[u8]) -> Result<String> {
        let file = self.folder().join("request");
        let length = u32::try_from(message.len())?.to_be_bytes();
        fs::write(&file, [&[0], &length[..], message].concat())?;
        let mut curl = Command::new("curl");
        let http = ["--silent", "--show-error", "--include", "--http2-prior-knowledge"];
        curl.args(http).args(["--output", "-"]);
        curl.args(["--header", "content-type: application/grpc", "--header", "te: trailers"]);
        curl.arg("--unix-socket").arg(self.folder().join("containerd.sock"));
        curl.arg("--data-binary").arg(format!("@{}", file.display()));
        curl.arg(format!("http://containerd/runtime.v1.RuntimeService/{method}"));
        let told = run(&mut curl.into()).await?.succeeded()?.stdout;
        ensure!(told.contains("grpc-status: 0"), "{method}: {told}");
        Ok(told)
    }
}

/// Encodes a length-delimited protobuf field.
fn field(number: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    let value = value.as_ref();
    let (low, high) = (value.len() % 128, value.len() / 128);
    let length = if high == 0 { vec![low] } else { vec![low + 128, high] };
    let length = length.into_iter().filter_map(|part| u8::try_from(part).ok());
    [number << 3 | 2].into_iter().chain(length).chain(value.iter().copied()).collect()
}
