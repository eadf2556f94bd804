//! The requests that the pod sends to the Kubernetes API server.
//!
//! They are sent with `curl`, so that the daemon needs no TLS library. Credentials and join tokens must never
//! appear in its arguments, which every process on the node can read.

use std::{
    collections::BTreeMap,
    env, fs, io,
    path::{Path, PathBuf},
    process::{Output, Stdio},
};

use data_encoding::BASE64;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Command,
};

use super::{
    directory::{Directory, Entry},
    file_failure,
};
use crate::Failure;

const SECRET: &str = "netnode-hosts";
/// The name of the Secret that holds a backup of the authority key, which signs evictions. The pods can replace this
/// Secret, but can't read it.
const AUTHORITY_SECRET: &str = "netnode-authority";
/// The label of each Node that is a member. Its value is the ID of the netnode cluster.
pub(super) const MEMBER_LABEL: &str = "netnode.cluster";
/// Where the manifest mounts the service account's credentials.
const ACCOUNT_DIR: &str = "etc/netnode/account";
const REQUEST_TIMEOUT_S: &str = "10";
/// A longer response fails the request. A Secret holds at most 1 MiB before it is encoded.
const MAX_RESPONSE_BYTES: u64 = 4 << 20;

/// The method and content type of each kind of write. A strategic merge keeps the other conditions of a Node.
const PATCH: (&str, &str) = ("PATCH", "application/strategic-merge-patch+json");
const PUT: (&str, &str) = ("PUT", "application/json");

pub(super) struct ApiServer {
    account: PathBuf,
}

#[derive(Deserialize)]
struct Secret {
    metadata: Metadata,
    #[serde(default)]
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
}

struct Response {
    status: StatusCode,
    body: Value,
}

impl ApiServer {
    pub(super) fn new(root: &Path) -> Self {
        Self { account: root.join(ACCOUNT_DIR) }
    }

    pub(super) async fn directory(&self) -> Result<Directory, Failure> {
        let body = self.get(&self.secret_path(SECRET)?).await?;
        let Secret { metadata, data } = serde_json::from_value(body)
            .map_err(|_| Failure::new("the Kubernetes API server returned a malformed Secret"))?;
        let decode =
            |text: &str| serde_json::from_slice(&BASE64.decode(text.as_bytes()).ok()?).ok();
        let entries =
            data.into_iter().map(|(node, text)| (node, decode(&text).unwrap_or(Entry::Unknown)));
        Ok(Directory { version: metadata.resource_version, entries: entries.collect() })
    }

    /// Sets or removes a node's entry in the Secret through which nodes find their cluster. With `if_version`, fails if
    /// the Secret has changed since that resource version.
    pub(super) async fn write(
        &self,
        node: &str,
        entry: Option<&Entry>,
        if_version: Option<&str>,
    ) -> Result<(), Failure> {
        let encoded = entry.map(|entry| BASE64.encode(json!(entry).to_string().as_bytes()));
        let metadata =
            if_version.map_or(json!({}), |version| json!({ "resourceVersion": version }));
        let patch = json!({ "metadata": metadata, "data": { node: encoded } });
        let response = self.request(&self.secret_path(SECRET)?, Some((PATCH, patch))).await?;
        if response.status == StatusCode::CONFLICT {
            return Err(Failure::new(format!(
                "another node changed the Secret {SECRET} first; retrying"
            )));
        }
        response.into_body().map(drop)
    }

    pub(super) async fn has_node(&self, node: &str) -> Result<bool, Failure> {
        let response = self.request(&format!("nodes/{node}"), None).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(false);
        }
        response.into_body().map(|_| true)
    }

    pub(super) async fn node(&self, node: &str) -> Result<Value, Failure> {
        self.get(&format!("nodes/{node}")).await
    }

    /// Changes a Node's labels or conditions.
    pub(super) async fn patch_node(&self, node: &str, patch: Value) -> Result<(), Failure> {
        self.request(&format!("nodes/{node}/status"), Some((PATCH, patch)))
            .await?
            .into_body()
            .map(drop)
    }

    /// The name of one Node that has the [`MEMBER_LABEL`], with a value other than `except`.
    pub(super) async fn labelled_node(
        &self,
        except: Option<&str>,
    ) -> Result<Option<String>, Failure> {
        let except = except.map_or_default(|id| format!(",{MEMBER_LABEL}!%3D{id}"));
        let query = format!("nodes?labelSelector={MEMBER_LABEL}{except}&limit=1");
        let mut page = self.get(&query).await?;
        loop {
            let text = |at| page.pointer(at).and_then(Value::as_str).filter(|it| !it.is_empty());
            // A page of a filtered list may be empty although a later page has a match.
            match (text("/items/0/metadata/name"), text("/metadata/continue")) {
                (None, Some(next)) => page = self.get(&format!("{query}&continue={next}")).await?,
                (name, _) => return Ok(name.map(str::to_owned)),
            }
        }
    }

    /// Identifies the Kubernetes cluster by the UID of a namespace that can't be deleted.
    pub(super) async fn cluster_uid(&self) -> Result<String, Failure> {
        let namespace = self.get("namespaces/kube-system").await?;
        let uid = namespace.pointer("/metadata/uid").and_then(Value::as_str).map(str::to_owned);
        uid.ok_or_else(|| Failure::new("the Kubernetes API server returned a malformed Namespace"))
    }

    /// Saves the exported authority key in a Secret, in the format that `netdbctl authority import` reads.
    /// This replaces the whole Secret, because the response to a PATCH would reveal the key to every pod.
    pub(super) async fn store_authority(&self, text: &str) -> Result<(), Failure> {
        // Set this annotation, because `kubectl apply` prints a warning for an object that lacks it.
        let annotations = json!({ "kubectl.kubernetes.io/last-applied-configuration": "{}" });
        let secret = json!({
            "metadata": { "name": AUTHORITY_SECRET, "annotations": annotations },
            "stringData": { "key": text },
        });
        self.request(&self.secret_path(AUTHORITY_SECRET)?, Some((PUT, secret)))
            .await?
            .into_body()
            .map(drop)
    }

    async fn get(&self, resource: &str) -> Result<Value, Failure> {
        self.request(resource, None).await?.into_body()
    }

    fn secret_path(&self, name: &str) -> Result<String, Failure> {
        Ok(format!("namespaces/{}/secrets/{name}", self.account_file("namespace")?))
    }

    /// Reads a file of the pod's service account. The contents are not cached, because the kubelet rotates the token.
    pub(super) fn account_file(&self, name: &str) -> Result<String, Failure> {
        let path = self.account.join(name);
        Ok(fs::read_to_string(&path).map_err(file_failure("read", &path))?.trim().to_owned())
    }

    async fn request(
        &self,
        resource: &str,
        write: Option<((&str, &str), Value)>,
    ) -> Result<Response, Failure> {
        let server = server_address()?;
        let mut options = vec![
            ("url", format!("https://{server}/api/v1/{resource}")),
            ("cacert", self.account.join("ca.crt").display().to_string()),
            ("header", format!("Authorization: Bearer {}", self.account_file("token")?)),
        ];
        if let Some(((method, content_type), body)) = write {
            options.extend([
                ("request", method.to_owned()),
                ("header", format!("Content-Type: {content_type}")),
                ("data-raw", body.to_string()),
            ]);
        }
        let output = curl(&options).await;
        let output =
            output.map_err(|error| Failure::new(format!("failed to run curl: {error}")))?;
        Response::parse(&output).ok_or_else(|| {
            let why = String::from_utf8_lossy(&output.stderr);
            Failure::new(format!(
                "failed to reach the Kubernetes API server at {server}: {}",
                why.trim()
            ))
            .with_hint("check that the API server and this node's kube-proxy are running")
        })
    }
}

impl Response {
    fn parse(output: &Output) -> Option<Self> {
        let (body, status) =
            output.stdout.split_last_chunk::<3>().filter(|_| output.status.success())?;
        let body = serde_json::from_slice(body).unwrap_or_default();
        Some(Self { status: StatusCode::from_bytes(status).ok()?, body })
    }

    fn into_body(self) -> Result<Value, Failure> {
        let Self { status, body } = self;
        if status.is_success() {
            return Ok(body);
        }
        let why = body.get("message").and_then(Value::as_str).unwrap_or("no reason given");
        let failure = Failure::new(format!("the Kubernetes API server returned {status}: {why}"));
        Err(match status {
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                failure.with_hint("apply netnode.yaml again")
            }
            _ => failure,
        })
    }
}

fn server_address() -> Result<String, Failure> {
    let variable = |name| {
        env::var(name)
            .map_err(|_| Failure::new(format!("{name} is not set; run this command in a pod")))
    };
    let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
    Ok(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}

/// Runs curl with `options` on its standard input. The output is the body, followed by the status code.
async fn curl(options: &[(&str, String)]) -> io::Result<Output> {
    let mut curl = Command::new("curl")
        .args(["--disable", "--silent", "--show-error", "--globoff", "--noproxy", "*"])
        .args(["--user-agent", "netnode", "--max-time", REQUEST_TIMEOUT_S])
        .args(["--write-out", "%{http_code}", "--config", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut input) = curl.stdin.take() {
        for (name, value) in options {
            // curl's configuration syntax escapes quotes, backslashes and line breaks as JSON does.
            input.write_all(format!("{name} = {}\n", json!(value)).as_bytes()).await?;
        }
    }
    let mut stdout = Vec::new();
    if let Some(output) = curl.stdout.take() {
        output.take(MAX_RESPONSE_BYTES).read_to_end(&mut stdout).await?;
    }
    Ok(Output { stdout, ..curl.wait_with_output().await? })
}
