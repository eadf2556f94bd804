//! Draws the names and the shape of a cluster's contents. The result must depend on nothing but the size and the seed.

use std::{iter, ops::RangeInclusive};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::situation::Size;

/// The number of hosts with Docker and containers.
pub(super) const HOSTS: usize = 3;
/// This many services come first. They are on the first network, and have a backend on each host, in the hosts' order.
pub(super) const FIXED_SERVICES: usize = 3;

/// A seeded source of names and numbers.
pub(super) struct Draws {
    generator: ChaCha8Rng,
    names: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) networks: Vec<String>,
    pub(super) services: Vec<Service>,
    /// The port that the policies allow.
    pub(super) port: u16,
    pub(super) scope: String,
    pub(super) table: String,
    pub(super) rows: Vec<(String, String)>,
    /// The name and the further Compose settings of each service of a project.
    pub(super) project: Vec<(String, String)>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) network: String,
    /// The name of each container, and the index of its host.
    pub(super) backends: Vec<(String, usize)>,
    /// Whether a policy allows only [`Shape::port`]. That is so for the third service, but not for the first two.
    pub(super) has_policy: bool,
}

impl Draws {
    pub(super) fn new(seed: u64) -> Self {
        Self { generator: ChaCha8Rng::seed_from_u64(seed), names: 0 }
    }

    pub(super) fn generator(&mut self) -> &mut ChaCha8Rng {
        &mut self.generator
    }

    /// A new name that is valid for any object. The last letter keeps it from being the prefix of a name or an ID.
    pub(super) fn name(&mut self) -> String {
        self.names += 1;
        format!("{}{}z", self.letters(2..=12), self.names)
    }

    fn letters(&mut self, length: RangeInclusive<usize>) -> String {
        let length = self.generator.random_range(length);
        iter::repeat_with(|| self.generator.random_range('a'..='z')).take(length).collect()
    }

    fn below(&mut self, limit: usize) -> usize {
        self.generator.random_range(0..limit)
    }
}

impl Shape {
    pub(super) fn draw(size: Size, draws: &mut Draws) -> Self {
        let networks: Vec<_> = (0..size.networks).map(|_| draws.name()).collect();
        Self {
            services: draw_services(size.containers, &networks, draws),
            networks,
            port: draws.generator.random_range(1024..8000),
            scope: draws.name(),
            table: draws.name(),
            rows: (0..size.table_rows).map(|_| (draws.name(), draws.letters(50..=150))).collect(),
            project: draw_project(size.project_services, draws),
        }
    }
}

/// Puts about a third of the services on the first network, and the others on any network.
fn draw_services(mut containers: usize, networks: &[String], draws: &mut Draws) -> Vec<Service> {
    let mut services = Vec::new();
    while containers > 0 {
        let is_fixed = services.len() < FIXED_SERVICES;
        // With at least two backends, a service survives the loss of a host, and `doctor` finds no fault.
        let count = if is_fixed { HOSTS } else { 2 + draws.below(3) };
        let count = if containers < count + 2 { containers } else { count };
        let network = if is_fixed || draws.below(3) == 0 { 0 } else { draws.below(networks.len()) };
        // The hosts take turns, so that each host gets the same number of containers with every seed.
        let hosts = (0..count).map(|nth| (HOSTS - (containers - nth) % HOSTS) % HOSTS);
        services.push(Service {
            backends: hosts.map(|host| (draws.name(), host)).collect(),
            name: draws.name(),
            network: networks.get(network).cloned().unwrap_or_default(),
            has_policy: if is_fixed { services.len() == 2 } else { draws.below(3) == 0 },
        });
        containers -= count;
    }
    services
}

/// The last fifth of the services depend on one of the others, so that every project starts in two steps.
fn draw_project(count: u8, draws: &mut Draws) -> Vec<(String, String)> {
    let names: Vec<_> = (0..count).map(|_| draws.name()).collect();
    let independent = usize::from(count - count / 5);
    let service = |(nth, name): (usize, &String)| {
        let settings = match names.get(draws.below(independent)) {
            Some(other) if nth >= independent => format!("depends_on: [{other}]"),
            _ if draws.below(3) == 0 => {
                format!("networks: {{ default: {{ aliases: [{}] }} }}", draws.name())
            }
            _ => format!("environment: [VALUE={}]", draws.letters(1..=200)),
        };
        (name.clone(), settings)
    };
    names.iter().enumerate().map(service).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::situation::Situation, *};

    #[test]
    fn a_seed_determines_the_shape_but_not_the_size() {
        for size in [Situation::Usual.size(), Situation::Large.size()] {
            let [one, same, other] = [1, 1, 2].map(|it| Shape::draw(size, &mut Draws::new(it)));
            assert!(one == same && one.services != other.services && one.project != other.project);
            for shape in [one, other] {
                assert!(shape.services.iter().all(|it| it.backends.len() > 1));
                let backends = shape.services.iter().flat_map(|it| &it.backends);
                let hosts = Vec::from_iter(backends.map(|(_, host)| *host));
                assert_eq!(hosts, [0, 1, 2].repeat(size.containers / HOSTS));
            }
        }
    }
}
