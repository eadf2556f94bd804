//! The client's calls that change a service's ports on one host.

use super::{Client, ClientError};
use crate::{
    operations as op,
    services::{SelectPorts, Service},
};

impl Client {
    /// Gives a service the ports that stopped processes of this host have used.
    pub async fn claim_ports(
        &self,
        service: &str,
        ports: &SelectPorts,
    ) -> Result<Service, ClientError> {
        self.send(op::CLAIM_PORTS.at(service), ports).await
    }

    /// Limits the ports of a service that an upgrade has kept open on all addresses of this host.
    pub async fn restrict_ports(
        &self,
        service: &str,
        ports: &SelectPorts,
    ) -> Result<Service, ClientError> {
        self.send(op::RESTRICT_PORTS.at(service), ports).await
    }
}
