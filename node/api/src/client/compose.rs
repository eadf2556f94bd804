//! Client methods for Compose projects, and for the cluster-wide rows that plugins keep about their host.

use super::{Client, ClientError};
use crate::{
    Payload,
    compose::{CheckNetwork, DockerSetup, HostRow, Pin, Projects, SetPins},
    error::Code,
    operations as op,
    rows::{Lifetime, Operation, Write},
};

#[doc(hidden)]
impl Client {
    /// Returns the Compose projects of all hosts.
    pub async fn projects(&self) -> Result<Projects, ClientError> {
        self.call(op::PROJECTS).await
    }

    /// Returns the defaults of this host's Docker for new networks.
    pub async fn docker_setup(&self) -> Result<DockerSetup, ClientError> {
        self.call(op::DOCKER_SETUP).await
    }

    /// Describes the restrictions of this host that would apply to a bridge, but not to this network.
    pub async fn check_network(&self, network: &CheckNetwork) -> Result<Vec<String>, ClientError> {
        self.send(op::CHECK_NETWORK, network).await
    }

    /// Replaces this host's pinned addresses for a project, and returns them.
    pub async fn set_pins(&self, request: &SetPins) -> Result<Vec<Pin>, ClientError> {
        self.send(op::SET_PINS, request).await
    }

    /// Stores a record about the host with the ID `node`.
    pub async fn store<T: HostRow>(&self, node: &str, record: &T) -> Result<(), ClientError> {
        self.set_host_row(record.table(), &record.subject(), node, Some(encode(record)?)).await
    }

    /// Like [`Self::store`], but does nothing if the record has been deleted in the meantime.
    pub async fn replace<T: HostRow>(&self, node: &str, record: &T) -> Result<(), ClientError> {
        let key = (record.table(), &*record.subject(), node);
        self.write_host_row(key, Operation::Update, Some(encode(record)?)).await
    }

    /// Deletes a record about the host with the ID `node`, if it exists.
    pub async fn erase<T: HostRow>(&self, node: &str, record: &T) -> Result<(), ClientError> {
        self.set_host_row(record.table(), &record.subject(), node, None).await
    }

    /// Writes the row `SUBJECT/NODE` of a cluster-wide table. Without a value, deletes the row if it exists.
    pub async fn set_host_row(
        &self,
        table: &str,
        subject: &str,
        node: &str,
        value: Option<Vec<u8>>,
    ) -> Result<(), ClientError> {
        let operation = if value.is_some() { Operation::Upsert } else { Operation::Delete };
        self.write_host_row((table, subject, node), operation, value).await
    }

    async fn write_host_row(
        &self,
        (table, subject, node): (&str, &str, &str),
        operation: Operation,
        value: Option<Vec<u8>>,
    ) -> Result<(), ClientError> {
        let write = Write {
            network: "_cluster".to_owned(),
            table: table.to_owned(),
            lifetime: Lifetime::Cluster,
            operation,
            key: Payload(format!("{subject}/{node}").into_bytes()),
            value: value.map(Payload),
        };
        match self.write(&write).await {
            Err(ClientError::Refused(it))
                if it.code == Code::NotFound && operation != Operation::Upsert =>
            {
                Ok(())
            }
            written => written.map(drop),
        }
    }
}

fn encode(record: &impl HostRow) -> Result<Vec<u8>, ClientError> {
    serde_json::to_vec(record).map_err(|it| ClientError::NotUnderstood(it.to_string()))
}
