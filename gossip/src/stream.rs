//! A running stream: reads the peer's messages, writes queued messages, sends acks, and closes gracefully.
//!
//! Both directions run in one task and end together. A message counts as delivered when the peer has
//! acknowledged it, which it does once its owner's channel has taken it. A side without more messages sends
//! Close and goes on reading; when both have done so and everything is acknowledged, the connection ends and
//! nothing is lost. This module must never exceed the configured timeouts or block other streams.

mod dial;

use std::{sync::Arc, time::Duration};

use netdb_gossip_core::identity::NodeId;
use tokio::{sync::mpsc, time::Instant};

pub(crate) use self::dial::dial;
use crate::{
    incoming::Incoming,
    limits::{Limits, MAX_STREAM_MESSAGE},
    peers::StreamId,
    record::{PartialMessage, Record, RecordError, StreamReader, StreamWriter},
    shell::Shell,
    stop::lock,
    stream_control::StreamControl,
};

/// The next action of the writing half.
enum WriteAction {
    Ack(u64),
    Message(Vec<u8>),
    Close,
    Wait(Instant),
    Done,
    GiveUp,
}

/// The state of the task that runs one stream.
pub(crate) struct StreamTask {
    pub(crate) shell: Arc<Shell>,
    pub(crate) peer: NodeId,
    pub(crate) id: StreamId,
    pub(crate) control: Arc<StreamControl>,
}

impl StreamTask {
    /// Runs the stream to its end and reports lost messages.
    pub(crate) async fn run(
        self,
        mut reader: StreamReader,
        mut writer: StreamWriter,
        owner: mpsc::Sender<Incoming>,
    ) {
        let talk = async {
            tokio::select! {
                ended = self.read(&mut reader, &owner) => ended,
                ended = self.write(&mut writer) => ended,
            }
        };
        let ended = tokio::select! {
            // Poll the abort signal first, so that nothing more is read from a peer that has lost its membership.
            biased;
            () = self.control.abort_signal.notified() => Err(RecordError::Ended),
            ended = talk => ended,
        };
        let limits = &self.shell.limits;
        if ended.is_ok() {
            // Shut down the write side gracefully, so that the kernel delivers the last writes before the FIN.
            writer.finish(Instant::now() + limits.message).await;
        }
        if let Err(error) = &ended {
            tracing::debug!(peer = %self.peer, %error, "stream ended");
            if !matches!(error, RecordError::Ended | RecordError::Io(_)) {
                self.shell.counters.streams_cut.add(1);
            }
        }
        let unconfirmed = lock(&self.control.flow).has_unacked();
        if self.shell.peers.remove_stream(self.peer, self.id, unconfirmed) {
            let _ = owner.send(Incoming::StreamFailed { to: self.peer }).await;
        }
    }

    async fn read(
        &self,
        reader: &mut StreamReader,
        owner: &mpsc::Sender<Incoming>,
    ) -> Result<(), RecordError> {
        let message_timeout = self.shell.limits.message;
        let mut partial = None;
        let mut deadline = None;
        loop {
            let record = match reader.next(deadline, message_timeout).await {
                Err(RecordError::Ended) if lock(&self.control.flow).is_done() => return Ok(()),
                other => other?,
            };
            self.track_record(&record)?;
            if !matches!(record, Record::Start { .. } | Record::Continue(_)) {
                continue;
            }
            match PartialMessage::take(&mut partial, &record, MAX_STREAM_MESSAGE)? {
                None => deadline = deadline.or_else(|| Some(Instant::now() + message_timeout)),
                Some(message) => {
                    deadline = None;
                    self.deliver(message, owner).await?;
                }
            }
        }
    }

    /// Updates the flow state for a received record. Fails if the record is invalid in the current state.
    fn track_record(&self, record: &Record<'_>) -> Result<(), RecordError> {
        let mut flow = lock(&self.control.flow);
        flow.last_activity = Instant::now();
        match record {
            Record::Ack(count) if (flow.acked..=flow.sent).contains(count) => {
                self.shell.counters.messages_delivered.add(count - flow.acked);
                flow.acked = *count;
                flow.unacked_since = flow.has_unacked().then_some(flow.last_activity);
                self.control.wake();
            }
            Record::Close if !flow.peer_closed => {
                flow.peer_closed = true;
                self.control.wake();
            }
            Record::Start { .. } | Record::Continue(_) if !flow.peer_closed => {}
            _ => return Err(RecordError::Malformed),
        }
        Ok(())
    }

    async fn deliver(
        &self,
        message: Vec<u8>,
        owner: &mpsc::Sender<Incoming>,
    ) -> Result<(), RecordError> {
        self.shell.counters.messages_received.add(1);
        self.shell.counters.message_bytes_received.add(message.len() as u64);
        let incoming = Incoming::Stream { from: self.peer, message };
        // This blocks while the application's channel is full, which slows the peer down through TCP flow control.
        owner.send(incoming).await.map_err(|_| RecordError::Ended)?;
        lock(&self.control.flow).received += 1;
        self.control.wake();
        Ok(())
    }

    async fn write(&self, writer: &mut StreamWriter) -> Result<(), RecordError> {
        let limits = &self.shell.limits;
        loop {
            match self.next_action(limits) {
                WriteAction::Ack(count) => {
                    writer.ack(count, Instant::now() + limits.message).await?;
                }
                WriteAction::Message(message) => {
                    self.send(writer, &message, limits.message).await?;
                }
                WriteAction::Close => {
                    // Detach the stream from the peer's send queue before closing it, so that no further message is
                    // assigned to the closing stream.
                    let redial = self.shell.peers.retire(self.peer, self.id);
                    if let Some(addr) = redial {
                        dial(&self.shell, self.peer, addr);
                    }
                    writer.close(Instant::now() + limits.message).await?;
                    lock(&self.control.flow).close_sent = Some(Instant::now());
                }
                WriteAction::Wait(until) => {
                    let _ = tokio::time::timeout_at(until, self.control.wake.notified()).await;
                }
                WriteAction::Done => return Ok(()),
                WriteAction::GiveUp => return Err(RecordError::Slow),
            }
        }
    }

    fn next_action(&self, limits: &Limits) -> WriteAction {
        let now = Instant::now();
        if let Some(count) = self.take_ack() {
            return WriteAction::Ack(count);
        }
        let (closed, peer_closed) = {
            let flow = lock(&self.control.flow);
            (flow.close_sent.is_some(), flow.peer_closed)
        };
        if !closed && !peer_closed {
            if let Some(message) = self.shell.peers.take(self.peer, self.id) {
                return WriteAction::Message(message);
            }
            if self.shell.peers.is_stopping() {
                return WriteAction::Close;
            }
        }
        let idle_timeout = self.shell.peers.idle_timeout();
        let flow = lock(&self.control.flow);
        if flow.is_done() {
            return WriteAction::Done;
        }
        if peer_closed && !closed {
            return WriteAction::Close;
        }
        let silent = flow.unacked_since.map(|since| since + limits.idle);
        let unanswered = flow.close_sent.map(|since| since + limits.message);
        let give_up = silent.into_iter().chain(unanswered).min();
        if give_up.is_some_and(|at| at <= now) {
            return WriteAction::GiveUp;
        }
        // The accepting side waits a little longer, so that usually the side that opened the stream
        // closes it.
        let idle = flow.last_activity
            + if self.control.is_inbound() { idle_timeout * 9 / 8 } else { idle_timeout };
        if flow.close_sent.is_none() && !flow.has_unacked() && idle <= now {
            return WriteAction::Close;
        }
        // If no ack or close is outstanding, wake up when the idle timeout expires.
        let idle_check =
            if flow.close_sent.is_none() && !flow.has_unacked() { Some(idle) } else { None };
        WriteAction::Wait(give_up.into_iter().chain(idle_check).min().unwrap_or(now + limits.idle))
    }

    /// Returns the cumulative message count to acknowledge, if it has changed, and marks it as sent.
    fn take_ack(&self) -> Option<u64> {
        let mut flow = lock(&self.control.flow);
        if flow.ack_sent == flow.received {
            return None;
        }
        flow.ack_sent = flow.received;
        Some(flow.ack_sent)
    }

    async fn send(
        &self,
        writer: &mut StreamWriter,
        message: &[u8],
        time: Duration,
    ) -> Result<(), RecordError> {
        let deadline = Instant::now() + time;
        {
            let mut flow = lock(&self.control.flow);
            flow.sent += 1;
            let now = Instant::now();
            flow.last_activity = now;
            flow.unacked_since.get_or_insert(now);
        }
        self.shell.counters.messages_sent.add(1);
        self.shell.counters.message_bytes_sent.add(message.len() as u64);
        let mut left = writer.start(message, deadline).await?;
        while !left.is_empty() {
            // Send pending acks between the records of a long message. The peer may be sending a long message too, and
            // is waiting for those acks.
            if let Some(count) = self.take_ack() {
                writer.ack(count, deadline).await?;
            }
            left = writer.continue_message(left, deadline).await?;
        }
        lock(&self.control.flow).last_activity = Instant::now();
        Ok(())
    }
}
