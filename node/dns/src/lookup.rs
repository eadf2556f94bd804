//! One lookup as a container would make it, with the answer as text, for inspecting a sandbox's DNS.

use std::str::FromStr;

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RecordType},
};

use crate::{Client, wire::Via};

/// The question is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupError {
    /// Not a DNS name.
    Name,
    /// Not a record type.
    Kind,
}

/// The answer that a container gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answered {
    /// The response code as `dig` prints it: `NOERROR`, `NXDOMAIN`.
    pub status: String,
    /// Whether the answer came from the tables.
    pub authoritative: bool,
    /// Each record in zone file format.
    pub records: Vec<String>,
}

impl Client {
    /// Looks up the records of a type (`A`, `AAAA`, `PTR`) for a name. With `PTR`, the name can also be an IP
    /// address.
    ///
    /// # Errors
    /// The name or the type is invalid.
    pub async fn look_up(&self, name: &str, kind: &str) -> Result<Answered, LookupError> {
        let question = Answered::question(name, kind)?;
        let mut answer = self.answer(&question, Via::Udp).await.unwrap_or_default();
        if Message::from_vec(&answer).is_ok_and(|message| message.metadata.truncation) {
            answer = self.answer(&question, Via::Tcp).await.unwrap_or_default();
        }
        let answered = Answered::parse(&answer);
        // The AA flag alone doesn't show that netnode answered, because the container engine's resolver passes on the
        // flags of its upstream.
        let authoritative = answered.authoritative && !self.is_external(&question);
        Ok(Answered { authoritative, ..answered })
    }
}

impl Answered {
    /// Encodes a question: see [`Client::look_up`].
    ///
    /// # Errors
    /// The name or the type is invalid.
    pub fn question(name: &str, kind: &str) -> Result<Vec<u8>, LookupError> {
        let kind = RecordType::from_str(&kind.to_ascii_uppercase());
        let kind = kind.map_err(|_| LookupError::Kind)?;
        let mut name = match name.parse::<std::net::IpAddr>() {
            Ok(address) if kind == RecordType::PTR => Name::from(address),
            _ => Name::from_ascii(name).map_err(|_| LookupError::Name)?,
        };
        name.set_fqdn(true);
        let mut message = Message::new(0, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(name, kind));
        message.to_vec().map_err(|_| LookupError::Name)
    }

    /// Decodes an answer.
    pub fn parse(answer: &[u8]) -> Self {
        let Ok(message) = Message::from_vec(answer) else {
            return Self {
                status: "NO ANSWER".to_owned(),
                authoritative: false,
                records: Vec::new(),
            };
        };
        Self {
            status: rcode_name(u16::from(message.metadata.response_code)).to_owned(),
            authoritative: message.metadata.authoritative,
            records: message.answers.iter().map(ToString::to_string).collect(),
        }
    }

    /// The IP addresses in the answer records.
    pub fn addresses(&self) -> Vec<std::net::IpAddr> {
        self.records.iter().filter_map(|record| record.rsplit(' ').next()?.parse().ok()).collect()
    }
}

/// The mnemonics in IANA's registry.
fn rcode_name(code: u16) -> &'static str {
    match code {
        0 => "NOERROR",
        1 => "FORMERR",
        2 => "SERVFAIL",
        3 => "NXDOMAIN",
        4 => "NOTIMP",
        5 => "REFUSED",
        _ => "OTHER",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Forwarder, Settings, names::fake::Fake};

    #[tokio::test]
    async fn lookup_returns_status_and_records_and_rejects_invalid_input() {
        let client = Client::new(Fake::forwarding(), Forwarder::new(Settings::default()));
        let found = client.look_up("WEB.", "aaaa").await.unwrap();
        assert_eq!((found.status.as_str(), found.authoritative), ("NOERROR", true));
        assert!(found.records[0].ends_with("AAAA 2001:db8::1"), "{found:?}");
        let unsure = client.look_up("unsure", "A").await.unwrap();
        assert_eq!((unsure.status.as_str(), unsure.records.len()), ("SERVFAIL", 0));
        let failed = client.look_up("two.labels", "A").await.unwrap();
        assert_eq!(failed.status, "SERVFAIL");
        assert_eq!(client.look_up("web", "nonsense").await, Err(LookupError::Kind));
        assert_eq!(client.look_up(&"a".repeat(64), "A").await, Err(LookupError::Name));
    }
}
