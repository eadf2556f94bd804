//! Minimal implementations of the runtime and codec traits of foca, the SWIM library. This crate uses foca only to
//! maintain the member list.
//!
//! foca's timers and messages are dropped, because this crate implements probing, suspicion and dissemination itself
//! (see the [module](super)).

use alloc::collections::BTreeSet;
use core::{fmt, time::Duration};

use bytes::{Buf, BufMut};
use foca::{Header, Incarnation, Notification, Timer};

use super::{Member, codec::Update};
use crate::identity::NodeId;

/// The effects of one call into foca.
#[derive(Debug, Default)]
pub(crate) struct FocaEffects {
    /// Nodes whose state may have changed.
    pub(crate) touched: BTreeSet<NodeId>,
    /// This node's incarnation number, if foca produced a message.
    pub(crate) incarnation: Option<Incarnation>,
    /// Whether this node's identity became invalid because it left or was declared down.
    pub(crate) defunct: bool,
}

impl foca::Runtime<Member> for FocaEffects {
    fn notify(&mut self, notification: Notification<'_, Member>) {
        match notification {
            Notification::MemberUp(member)
            | Notification::MemberDown(member)
            | Notification::ProbeFailed(_, member)
            | Notification::Rename(_, member) => {
                self.touched.insert(member.id);
            }
            Notification::Defunct => self.defunct = true,
            Notification::DataSent(header) => self.incarnation = Some(header.src_incarnation),
            Notification::DataReceived(_)
            | Notification::Rejoin(_)
            | Notification::Active
            | Notification::Idle => {}
        }
    }

    fn send_to(&mut self, _: Member, _: &[u8]) {}

    fn submit_after(&mut self, _: Timer<Member>, _: Duration) {}
}

/// A codec for foca (the SWIM library) that encodes nothing, because the messages that foca generates are never sent.
#[derive(Debug)]
pub(crate) struct NoCodec;

impl foca::Codec<Member> for NoCodec {
    type Error = fmt::Error;

    fn encode_header(&mut self, _: &Header<Member>, _: impl BufMut) -> Result<(), fmt::Error> {
        Ok(())
    }

    fn decode_header(&mut self, _: impl Buf) -> Result<Header<Member>, fmt::Error> {
        Err(fmt::Error)
    }

    fn encode_member(&mut self, _: &Update, _: impl BufMut) -> Result<(), fmt::Error> {
        Ok(())
    }

    fn decode_member(&mut self, _: impl Buf) -> Result<Update, fmt::Error> {
        Err(fmt::Error)
    }
}
