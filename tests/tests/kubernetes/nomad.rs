//! The Nomad guide on two clients with Docker. Nomad must never check for updates or query a cloud's metadata service.

use crate::lab::{CLIENT, HostNumber, Lab, blocks, check_response, eventually, programs, request};

const GUIDE: &str = include_str!("../../../docs/guides/nomad.md");
const AGENT: &str = r#"
data_dir = "/var/lib/nomad"
disable_update_check = true
consul { auto_advertise = false, server_auto_join = false, client_auto_join = false }
server { heartbeat_grace = "5m" }
client {
  enabled = true
  servers = ["192.0.2.1"]
  network_interface = "eth0"
  cpu_total_compute = 4000
  options {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
    "driver.allowlist" = "docker,exec"
  }
  chroot_env { "/opt/image" = "/" }
}
plugin "docker" { config { infra_image = "busybox:1", gc { image = false } } }
"#;
/// A stub for the `bridge` CNI plugin that only reports its version. Nomad sends the CNI `CHECK` command only if that
/// plugin is recent enough, and Debian 12's plugin is too old.
const BRIDGE: &str = "#!/bin/sh\necho CNI bridge plugin v1.3.0 >&2\n";
const NOMAD: &str = "NOMAD_ADDR=http://192.0.2.1:4646 nomad";

#[test]
fn nomad_jobs_reach_each_other_by_name() {
    let Some(mut lab) = Lab::start("nomad_jobs_reach_each_other_by_name") else { return };
    for (host, enrol) in [(1, "netnode init >token"), (2, "netnode join $(cat token) 192.0.2.1")] {
        lab.write(host, "/etc/nomad.hcl", AGENT);
        lab.write(host, "/opt/cni/config/netnode.conflist", blocks(GUIDE, "json")[0]);
        lab.write(host, "/opt/cni/bin/bridge", BRIDGE);
        lab.run(host, "chmod +x /opt/cni/bin/bridge; cp -a image /opt");
        lab.run(host, &format!("ln -s {}/netnode-cni /opt/cni/bin; {enrol}", programs().display()));
        start_client(&mut lab, host);
    }
    submit(&lab, blocks(GUIDE, "hcl")[0]);
    submit(&lab, &job("plain", 1, "exec", ""));
    submit(&lab, &job("api", 2, "docker", r#"image = "busybox:1""#));
    for (job, name) in [("shop", "web"), ("api", "web.shop"), ("api", "web.shop.default")] {
        lab.wait(CLIENT, &in_job(job, &format!("timeout 5 wget -qO- http://{name}/hostname")));
    }
    let check = |lab: &Lab| {
        for (script, server, source) in [
            (in_job("api", &request("TCP:plain:80")), "plain", None),
            (in_job("plain", &request("TCP:api:80")), "api", None),
            (in_job("api", &request("TCP:192.0.2.2:8080")), "api", None),
            (request("TCP:192.0.2.2:8080"), "api", "192.0.2.4".parse().ok()),
        ] {
            eventually(|| check_response(&lab.try_run(CLIENT, &script)?, server, source));
        }
    };
    check(&lab);
    for option in ["", "-reschedule"] {
        // Nomad refuses to restart a job until its deployment has finished.
        lab.wait(CLIENT, &format!("{NOMAD} job restart -yes -on-error=fail {option} api"));
        check(&lab);
    }
    lab.power_cycle(2);
    start_client(&mut lab, 2);
    check(&lab);
}

fn start_client(lab: &mut Lab, host: HostNumber) {
    lab.spawn(host, "netnode", "netnode");
    lab.spawn(host, "dockerd", "dockerd");
    lab.wait(
        host,
        r#"netdbctl status; docker import -c 'CMD ["sleep", "inf"]' image.tar busybox:1"#,
    );
    let role = if host == 1 { "-server -bootstrap-expect 1" } else { "" };
    lab.spawn(
        host,
        "nomad",
        &format!("nomad agent -config /etc/nomad.hcl -bind 192.0.2.{host} {role}"),
    );
}

fn submit(lab: &Lab, job: &str) {
    lab.write(CLIENT, "job.hcl", job);
    lab.wait(CLIENT, &format!("{NOMAD} job run -detach job.hcl"));
}

fn in_job(job: &str, script: &str) -> String {
    format!("{NOMAD} alloc exec -i=false -t=false -job {job} /bin/sh -c '{script}'")
}

fn job(name: &str, host: HostNumber, driver: &str, config: &str) -> String {
    format!(
        r#"job "{name}" {{
          constraint {{
            attribute = node.unique.name
            value = "host{host}"
          }}
          group "{name}" {{
            network {{
              mode = "cni/jobs"
              port "main" {{
                static = 8080
                to = 80
              }}
            }}
            task "main" {{
              driver = "{driver}"
              env {{ HOSTNAME = "{name}" }}
              config {{
                command = "/bin/serve"
                {config}
              }}
            }}
          }}
        }}"#
    )
}
