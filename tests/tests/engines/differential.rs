//! The same Compose files on Docker's bridge and on netnode: every container gets its answers from the same services.
//!
//! The files in `stacks` copy the networking of popular applications. Their images are stand-ins that answer HTTP with the
//! id of their container. A file has one project in each YAML document, and these comments:
//!
//! | comment | meaning |
//! | --- | --- |
//! | `netnode:` | the networks that get `driver: netnode` |
//! | `external:` | a shared network, which is netnode's too |
//! | `second host:` | the services, or the numbers of projects, that run on another host with netnode |
//! | `ask:` | targets beside the names that Docker lists |
//! | `differs:` | targets that are left out because of a documented difference |
//! | `docker 28 only` | older engines can't run the file |

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    net::UdpSocket,
    path::Path,
    thread,
};

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Debian, Engines, Machine},
    namespaces::inside,
    wait::until,
};
use serde_json::Value;

use crate::docker::{CREATE, wait_network};

/// The Compose files that an ordinary run tests. A long run tests all of them.
const SAMPLE: [&str; 2] = ["paperless", "rabbitmq"];
/// The `CMD` of all stand-in images: an HTTP server that responds with the container's host name. Containers that share
/// a network namespace share their host name too.
const SERVE: &str =
    r#"CMD ["sh", "-c", "hostname > /www/index.html; exec httpd -f -h /www -p ${LISTEN:-80}"]"#;
/// A script that sends an HTTP request to each target, both by name and to every address that the name resolves to. It
/// queries all targets in parallel, and prints a line `TARGET ANSWER` for each request.
const ASK: &str = r#"for target; do (
  name=${target%:*}; port=${target#$name}
  addresses=$(nslookup -type=a $name. 127.0.0.11 2>&1 | awk '/^Name/ { found = 1 } found && /^Address/ { print $2 }')
  for to in $name $addresses; do echo "$target $(timeout 10 wget -qO- http://$to$port/ 2>/dev/null)"; done
) & done; wait"#;

/// The services that responded to HTTP requests, keyed by the requesting service and the target name that it used.
type Answers = BTreeMap<(String, String), BTreeSet<String>>;

struct Stack {
    name: String,
    text: String,
}

/// A container, the host that it runs on, and its description.
struct Running<'a>(&'a Machine, Value);

#[tokio::test]
async fn compose_stacks_behave_as_on_dockers_bridge() {
    compare_all(None).await;
}

#[tokio::test]
async fn stacks_behave_as_on_dockers_bridge_with_compose_2() {
    compare_all(Some(Debian::Forky)).await;
}

/// Compares every selected Compose file on Docker's bridge and on netnode. Set `$NETDB_STACK` to select a single file.
async fn compare_all(system: Option<Debian>) {
    let Some(engines) = Engines::start_on("differential", &[system; 2]).await.unwrap() else {
        return;
    };
    engines.machines.iter().for_each(deny_outside_names);
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engines/stacks");
    let files = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path());
    let mut count = 0;
    for file in files.collect::<BTreeSet<_>>() {
        let name = file.file_stem().unwrap().to_str().unwrap().to_owned();
        let stack = Stack { name, text: fs::read_to_string(file).unwrap() };
        let is_selected = match env::var("NETDB_STACK") {
            Ok(only) => only == stack.name,
            Err(_) => env::var_os("NETDB_LONG").is_some() || SAMPLE.contains(&stack.name.as_str()),
        };
        if is_selected && (system.is_some() || !stack.text.contains("# docker 28 only")) {
            Box::pin(compare(&stack, &engines.machines)).await;
            count += 1;
        }
    }
    assert!(count > 0, "no file was selected");
}

/// Gives a host an upstream resolver that answers NXDOMAIN. Without one, each unknown name takes seconds.
fn deny_outside_names(machine: &Machine) {
    let socket =
        inside(&machine.host.namespace, || UdpSocket::bind("127.0.0.53:53")).unwrap().unwrap();
    fs::write(machine.folder().join("resolv.conf"), "nameserver 127.0.0.53\n").unwrap();
    thread::spawn(move || {
        let mut message = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut message) {
            // Set the header flags of an NXDOMAIN response.
            message[2..4].copy_from_slice(&[0x81, 0x83]);
            drop(socket.send_to(&message[..length], from));
        }
    });
}

async fn compare(stack: &Stack, machines: &[Machine]) {
    for machine in machines {
        stack.import_images(machine).await.unwrap();
    }
    let bridge = &machines[..1];
    stack.up(bridge, false).await.unwrap();
    let containers = running(bridge).await.unwrap();
    let targets = stack.targets(&containers);
    let expected = ask(&containers, &targets).await.unwrap();
    let answered = expected.values().filter(|by| !by.is_empty()).count();
    assert!(answered > containers.len(), "{}: {expected:?}", stack.name);
    stack.down(bridge).await.unwrap();

    stack.up(machines, true).await.unwrap();
    let containers = running(machines).await.unwrap();
    let ours = machines[0].docker(&["network", "ls", "--quiet", "--filter=driver=netnode"]).await;
    let wanted = stack.words("netnode").len() + stack.words("external").len();
    assert!(ours.unwrap().lines().count() >= wanted.max(1), "{} is not on netnode", stack.name);
    let what = format!("{} answers as on Docker's bridge", stack.name);
    let same = until(&what, async || {
        let found = ask(&containers, &targets).await?;
        let differing = expected.iter().filter(|(question, by)| found.get(*question) != Some(*by));
        let describe =
            |(question, by)| format!("{question:?}: {:?}, not {by:?}", found.get(question));
        let differing: Vec<String> = differing.map(describe).collect();
        ensure!(differing.is_empty(), "{}", differing.join("\n"));
        Ok(())
    });
    same.await.unwrap();
    println!("{}: {} questions, {answered} with an answer", stack.name, expected.len());
    stack.down(machines).await.unwrap();
}

impl Stack {
    /// The words after `# COMMENT:` in the stack's file.
    fn words(&self, comment: &str) -> Vec<&str> {
        let prefix = format!("# {comment}:");
        let lines = self.text.lines().filter_map(|line| line.strip_prefix(&prefix));
        lines.flat_map(str::split_whitespace).collect()
    }

    async fn import_images(&self, machine: &Machine) -> Result<()> {
        if machine.docker(&["images", "--quiet", "stand-in"]).await?.is_empty() {
            machine.import("stand-in", &[SERVE]).await?;
        }
        let images = self.text.split("image: ").skip(1);
        for image in images.filter_map(|rest| rest.split([',', ' ', '\n']).next()) {
            machine.docker(&["tag", "stand-in", image]).await?;
        }
        Ok(())
    }

    /// Returns a Compose file with its networks switched to the netnode driver, as the manual instructs.
    fn with_netnode(&self, file: &str) -> String {
        let (services, networks) =
            file.split_once("\nnetworks:\n").unwrap_or((file, "  default: {}\n"));
        let mut networks = networks.to_owned();
        for name in self.words("netnode") {
            let start = format!("  {name}: {{");
            let has_subnet = networks.contains(&format!("{start} ipam: {{"));
            networks = if has_subnet {
                networks.replace("ipam: {", "driver: netnode, ipam: { driver: netnode,")
            } else {
                networks.replace(
                    &start,
                    &format!(r#"{start} driver: netnode, ipam: {{ driver: "null" }},"#),
                )
            };
        }
        format!("{services}\nnetworks:\n{networks}")
    }

    /// Starts all Compose projects. They are named `stackN`, which sorts after `proxy` and before `traefik`.
    async fn up(&self, machines: &[Machine], on_netnode: bool) -> Result<()> {
        for network in self.words("external") {
            let create =
                if on_netnode { [&CREATE[..], &["null"]].concat() } else { CREATE[..2].to_vec() };
            machines[0].docker(&[&create[..], &[network]].concat()).await?;
            for machine in machines {
                wait_network(machine, network, true).await;
            }
        }
        let moved = self.words("second host");
        for (file, number) in self.text.split("---\n").zip(1..) {
            let (number, project) = (format!("{number}"), format!("stack{number}"));
            let edited = self.with_netnode(file);
            let files = [if on_netnode { &edited } else { file }];
            let is_moved = |service: &&str| {
                on_netnode && (moved.contains(service) || moved.contains(&&*number))
            };
            let (second, first): (Vec<_>, Vec<_>) = services(file).partition(is_moved);
            for (machine, services) in
                machines.iter().zip([first, second]).filter(|(_, it)| !it.is_empty())
            {
                let spread = (on_netnode && !moved.is_empty()).then_some("--no-deps");
                let words: Vec<_> =
                    ["up", "--detach"].into_iter().chain(spread).chain(services).collect();
                machine.compose(&files, &[("COMPOSE_PROJECT_NAME", &project)], &words).await?;
            }
        }
        Ok(())
    }

    async fn down(&self, machines: &[Machine]) -> Result<()> {
        for machine in machines {
            let remove = "docker ps --all --quiet | xargs -r docker rm --force";
            machine.shell(remove).await?;
        }
        until("no network is left", async || {
            for machine in machines {
                machine.docker(&["network", "prune", "--force"]).await?;
            }
            for machine in machines {
                let left =
                    machine.docker(&["network", "ls", "--quiet", "--filter=type=custom"]).await?;
                ensure!(left.is_empty(), "{left}");
            }
            Ok(())
        })
        .await
    }

    /// Returns the names to request: each container's name, host name and aliases, each also in upper case and with the
    /// network name appended, plus the file's `ask:` targets.
    fn targets(&self, containers: &[Running<'_>]) -> BTreeSet<String> {
        let mut targets: BTreeSet<String> =
            self.words("ask").into_iter().map(String::from).collect();
        for Running(_, container) in containers {
            let id = container["Id"].as_str().unwrap();
            let own = [&container["Name"], &container["Config"]["Hostname"]];
            for (network, on) in container["NetworkSettings"]["Networks"].as_object().unwrap() {
                let names = on["Aliases"].as_array().into_iter().flatten().chain(own);
                let names = names.map(|name| name.as_str().unwrap().trim_start_matches('/'));
                for name in names.filter(|name| !id.starts_with(name) && network != "host") {
                    targets.extend([
                        name.to_owned(),
                        name.to_uppercase(),
                        format!("{name}.{network}"),
                    ]);
                }
            }
        }
        targets.retain(|target| !self.words("differs").contains(&target.as_str()));
        targets
    }
}

/// The names of the services in a file.
fn services(file: &str) -> impl Iterator<Item = &str> {
    let lines = file.lines().skip_while(|line| *line != "services:").skip(1);
    let lines =
        lines.map_while(|line| line.strip_prefix("  ")).filter(|line| !line.starts_with(' '));
    lines.filter_map(|line| line.split(':').next())
}

/// Waits until every container listens on its port, and returns all containers.
async fn running(machines: &[Machine]) -> Result<Vec<Running<'_>>> {
    let mut all = Vec::new();
    for machine in machines {
        for id in machine.docker(&["ps", "--all", "--quiet"]).await?.lines() {
            let listens =
                r#"grep -q httpd /proc/1/comm && netstat -ltn | grep -q ":${LISTEN:-80} ""#;
            until("it listens", async || machine.docker(&["exec", id, "sh", "-c", listens]).await)
                .await?;
            let [container]: [Value; 1] =
                serde_json::from_str(&machine.docker(&["inspect", id]).await?)?;
            all.push(Running(machine, container));
        }
    }
    Ok(all)
}

/// Sends HTTP requests from every container to all `targets`, and to each container's published ports from its host.
/// Returns which services responded.
async fn ask(containers: &[Running<'_>], targets: &BTreeSet<String>) -> Result<Answers> {
    let service = |container: &Value| {
        let label = |name| {
            container["Config"]["Labels"][format!("com.docker.compose.{name}")]
                .as_str()
                .unwrap()
                .to_owned()
        };
        format!("{}/{}", label("project"), label("service"))
    };
    let services_of = |hostname: &str| -> Vec<String> {
        let found = containers.iter().filter(|Running(_, it)| it["Config"]["Hostname"] == hostname);
        found.map(|Running(_, it)| service(it)).collect()
    };
    let mut answers = Answers::new();
    for Running(machine, container) in containers {
        let exec = ["exec", container["Id"].as_str().unwrap(), "sh", "-c", ASK, "sh"];
        let words: Vec<&str> = exec.into_iter().chain(targets.iter().map(String::as_str)).collect();
        let mut lines = machine.docker(&words).await?;
        let bindings = container["HostConfig"]["PortBindings"].as_object().into_iter().flatten();
        for port in bindings.map(|(_, to)| to[0]["HostPort"].as_str().unwrap()) {
            let page =
                machine.run(&["curl", "--silent", &format!("http://127.0.0.1:{port}/")]).await?;
            lines = format!("{lines}\nhost:{port} {page}");
        }
        for line in lines.lines() {
            let (target, hostname) = line.split_once(' ').unwrap_or((line, ""));
            let by = answers.entry((service(container), target.to_owned())).or_default();
            by.extend(services_of(hostname));
        }
    }
    Ok(answers)
}
