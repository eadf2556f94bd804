//! Tests the packaged alert rules and dashboard with a real Prometheus that scrapes a real node.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    process::{Child, Command, Stdio},
};

use anyhow::{Result, ensure};
use netdb_tests::{address::Addresses, cluster::Cluster, skips::left_out, wait::until};
use serde_json::Value;

const ALERTS: &str = include_str!("../../../node/package/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../node/package/monitoring/grafana.json");

struct Prometheus {
    process: Child,
    address: SocketAddr,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Prometheus {
    /// Evaluates a Prometheus expression, and returns each resulting sample with its labels.
    fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let server = format!("http://{}", self.address);
        let mut query = Command::new("promtool");
        let done = query.args(["query", "instant", "-o", "json", &server, expression]).output()?;
        let (stdout, stderr) = (&done.stdout, String::from_utf8_lossy(&done.stderr));
        ensure!(done.status.success(), "{expression}: {stderr}");
        Ok(serde_json::from_slice(stdout)?)
    }
}

/// The queries of the dashboard's panels.
fn queries() -> BTreeSet<String> {
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    targets.map(|target| target["expr"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_evaluates_the_alert_rules_and_dashboard_queries() {
    if Command::new("promtool").arg("--version").output().is_err() {
        return left_out("alert rules and dashboard", "Prometheus is not installed");
    }
    let mut addresses = Addresses::apart();
    let (metrics, address) = (addresses.free().unwrap(), addresses.free().unwrap());
    let flags = ["--metrics-listen", &metrics.to_string()];
    let mut cluster = Cluster::start(1, &flags).await.unwrap();
    cluster.attach("web", &[0]).await.unwrap();

    let folder = cluster.directory().join("prometheus");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("alerts.yml"), ALERTS).unwrap();
    let config = format!(
        "global: {{ scrape_interval: 500ms, scrape_timeout: 500ms, evaluation_interval: 500ms }}\n\
        rule_files: [alerts.yml]\n\
        scrape_configs: [{{ job_name: netnode, static_configs: [{{ targets: ['{metrics}'] }}] }}]\n"
    );
    fs::write(folder.join("prometheus.yml"), config).unwrap();
    let log = fs::File::create(folder.join("log")).unwrap();
    let process = Command::new("prometheus")
        .arg(format!("--config.file={}", folder.join("prometheus.yml").display()))
        .arg(format!("--storage.tsdb.path={}", folder.join("data").display()))
        .arg(format!("--web.listen-address={address}"))
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap();
    let prometheus = Prometheus { process, address };
    until("every panel of the dashboard shows something", async || {
        for query in queries() {
            ensure!(!prometheus.query(&query)?.is_empty(), "{query} has no value");
        }
        Ok(())
    })
    .await
    .unwrap();

    cluster.nodes[0].kill().unwrap();
    until("it is alerted that the node is down", async || {
        let alerts = prometheus.query("ALERTS")?;
        let names = alerts.iter().filter_map(|alert| alert["metric"]["alertname"].as_str());
        let names: Vec<&str> = names.collect();
        ensure!(names == ["NetnodeDown"], "{names:?}");
        Ok(())
    })
    .await
    .unwrap();
}
