//! Attaching and detaching through netnode's control API.
//!
//! Every step may be repeated, and a container starts whatever an earlier one has left.

use std::{
    fs,
    io::{self, Write},
    os::unix::fs::MetadataExt,
};

use netnode_api::{
    client::{Client, ClientError},
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
    error::Code,
    networks::{CreateNetwork, Network},
};

use crate::{
    failure::{Failure, Kind},
    ports,
};

/// An interface that a container is to have.
#[derive(Clone, Debug)]
pub(crate) struct Attachment {
    /// The request, in which name and network are still to be filled in.
    pub(crate) request: AttachEndpoint,
    /// Names for the endpoint, the best first.
    pub(crate) names: Vec<String>,
    /// Why names or limits that the runtime has for the container are not in the request.
    pub(crate) left_out: Vec<String>,
    /// Name or id of the network.
    pub(crate) network: String,
    /// The network as it is created if there is none. One that is there has to be like it.
    pub(crate) create: Option<CreateNetwork>,
}

/// An interface that a container has.
#[derive(Debug)]
pub(crate) struct Attached {
    pub(crate) endpoint: Endpoint,
    pub(crate) network: Network,
    /// What its resolver file should say, if netnode answers names there.
    pub(crate) resolver: Option<Resolver>,
}

/// Where a container asks for names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resolver {
    pub(crate) address: String,
    /// The domain that names of containers are found in first.
    pub(crate) domain: String,
}

impl Attachment {
    /// Plugs the container in, or finds that it is.
    pub(crate) async fn attach(mut self, client: &Client) -> Result<Attached, Failure> {
        let network = self.find_network(client).await?;
        self.request.network.clone_from(&network.id);
        if !self.request.published.is_empty() {
            let all = client.endpoints().await?;
            let beside: Vec<&Endpoint> = all.iter().filter(|other| self.is_beside(other)).collect();
            if let Some(why) = ports::obstacle(&network, &beside) {
                // For the runtime's log, if it keeps one.
                let _ = writeln!(
                    io::stderr(),
                    "the container's ports are not published on this network: {why}"
                );
                self.request.published.clear();
            }
        }
        let mut endpoint = self.attach_named(client).await?;
        if !is_one_namespace(&endpoint.netns, &self.request.netns) {
            // The container was started anew, and nobody told of its end.
            self.detach(client).await?;
            endpoint = self.attach_named(client).await?;
        }
        if let Some(why) = fault(&endpoint) {
            // Of both errors the first one matters. A runtime that cleans up tries again.
            let _ = self.detach(client).await;
            return Err(why);
        }
        self.tell_left_out(&endpoint);
        Ok(Attached { endpoint, network, resolver: resolver(client).await? })
    }

    /// Says which names and limits the container doesn't have. Results have no place for that; runtimes log standard error.
    fn tell_left_out(&self, endpoint: &Endpoint) {
        let best = self.names.first().filter(|best| **best != endpoint.name);
        let taken = best.map(|best| {
            format!("the name {best} is already used by another endpoint on this host")
        });
        for why in self.left_out.iter().chain(&taken) {
            let _ = writeln!(io::stderr(), "netnode-cni: endpoint {}: {why}", endpoint.name);
        }
    }

    async fn find_network(&mut self, client: &Client) -> Result<Network, Failure> {
        let all = client.networks().await?;
        if let Some(found) = find_network(&all, &self.network) {
            if let Some(wanted) = &self.create {
                wanted.check(found).map_err(ClientError::Refused)?;
            }
            return Ok(found.clone());
        }
        match self.create.take() {
            Some(wanted) => Ok(client.create_network(&wanted).await?),
            None => Err(no_network(&self.network)),
        }
    }

    /// Another endpoint of the same container.
    fn is_beside(&self, other: &Endpoint) -> bool {
        other.key != self.request.key && is_one_namespace(&other.netns, &self.request.netns)
    }

    /// Attaches under the first name that nobody on this host has.
    async fn attach_named(&mut self, client: &Client) -> Result<Endpoint, Failure> {
        let mut names = self.names.iter();
        self.request.name = names.next().cloned().unwrap_or_default();
        loop {
            let error = match client.attach_endpoint(&self.request).await {
                Ok(endpoint) => return Ok(endpoint),
                Err(error) => error,
            };
            if !matches!(&error, ClientError::Refused(problem) if problem.code == Code::Exists) {
                return Err(error.into());
            }
            // That may be the name, an address or a port.
            let all = client.endpoints().await?;
            let is_taken = |name: &String| {
                all.iter().any(|other| other.network == self.request.network && other.name == *name)
            };
            let free = names.find(|name| !is_taken(name));
            match free.filter(|_| is_taken(&self.request.name)) {
                Some(free) => self.request.name.clone_from(free),
                None => return Err(error.into()),
            }
        }
    }

    async fn detach(&self, client: &Client) -> Result<(), Failure> {
        detach(client, self.request.key.as_deref().unwrap_or_default()).await
    }
}

/// Takes a container off a network. If it is not there, that is no error: its sandbox may have ended.
pub(crate) async fn detach(client: &Client, key: &str) -> Result<(), Failure> {
    match client.remove_endpoint(key).await {
        Err(ClientError::Refused(problem)) if problem.code == Code::NotFound => Ok(()),
        done => Ok(done?),
    }
}

/// The network with this name, else the one with this id or start of an id.
pub(crate) fn find_network<'a>(all: &'a [Network], named: &str) -> Option<&'a Network> {
    // Of several with one name the cluster's has it, and of these the oldest.
    let of_name = all.iter().filter(|network| network.name == named);
    let first = of_name.min_by_key(|network| (network.scope != "cluster", network.created_us));
    first.or_else(|| {
        let mut by_id = all.iter().filter(|network| network.id.starts_with(named));
        by_id.next().filter(|_| by_id.next().is_none())
    })
}

pub(crate) fn no_network(name: &str) -> Failure {
    Failure::new(Kind::Config, format!("network {name} does not exist"))
        .with_hint(format!("create it with `netdbctl network create {name}` on any host"))
}

/// Why an endpoint is of no use to its container, if so.
pub(crate) fn fault(endpoint: &Endpoint) -> Option<Failure> {
    let why = match &endpoint.state {
        EndpointState::Conflict(why) if !endpoint.works => why,
        EndpointState::Error(why) => why,
        _ => return None,
    };
    Some(Failure::new(Kind::Refused, format!("endpoint {}: {why}", endpoint.name)))
}

/// Whether two paths lead to one network namespace. netnode knows a namespace by the path that it was told first.
pub(crate) fn is_one_namespace(one: &str, other: &str) -> bool {
    let identity = |path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    one == other || identity(one).is_some_and(|one| identity(other) == Some(one))
}

async fn resolver(client: &Client) -> Result<Option<Resolver>, Failure> {
    let settings = client.settings().await?;
    let value = |name| settings.iter().find(|setting| setting.name == name)?.value.clone();
    // It may be off, and a resolver file can't name another port.
    let address = value("dns_listen").and_then(|at| Some(at.strip_suffix(":53")?.to_owned()));
    Ok(address.zip(value("dns_domain")).map(|(address, domain)| Resolver {
        address: address.trim_matches(['[', ']']).to_owned(),
        domain,
    }))
}

#[cfg(test)]
pub(crate) mod samples;
#[cfg(test)]
mod tests;
