//! The member's side of a join after the joiner has proven identity and token: one request, one response.
//!
//! Both messages are opaque here. The transport's owner interprets the request and builds the response.

use netdb_gossip_core::{identity::PublicIdentity, token::TokenId};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use crate::{
    hello::Refusal,
    incoming::{Incoming, JoinRefusal, query_owner},
    join::JoinResponse,
    limits::{MAX_JOIN_ANSWER, MAX_JOIN_REQUEST},
    record::{RecordError, StreamReader, StreamWriter},
    shell::Shell,
};

/// A joiner with a valid token.
#[derive(Clone, Copy)]
pub(crate) struct Joiner {
    pub(crate) identity: PublicIdentity,
    pub(crate) token_id: TokenId,
}

/// Handles one join request, sends the response and closes the connection.
pub(crate) async fn serve(
    shell: &Shell,
    joiner: Joiner,
    mut reader: StreamReader,
    mut writer: StreamWriter,
    owner: &mpsc::Sender<Incoming>,
) {
    match exchange(shell, joiner, &mut reader, &mut writer, owner).await {
        Ok(true) => shell.counters.joins_answered.add(1),
        Ok(false) => shell.counters.joins_refused.add(1),
        Err(error) => {
            shell.counters.joins_refused.add(1);
            tracing::debug!(joiner = %joiner.identity.node_id(), %error, "a join attempt was interrupted");
            return;
        }
    }
    let deadline = Instant::now() + shell.limits.message;
    writer.finish(deadline).await;
    // Closing first could reset the connection before the joiner has read the response.
    reader.wait_for_close(deadline).await;
}

/// Runs the exchange; returns whether the joiner was admitted.
async fn exchange(
    shell: &Shell,
    joiner: Joiner,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
    owner: &mpsc::Sender<Incoming>,
) -> Result<bool, RecordError> {
    let deadline = Instant::now() + shell.limits.message;
    // Send an encrypted ack first, which proves to the joining node that this node knows the join token too. The
    // joining node waits for that proof before it sends its request.
    writer.ack(0, deadline).await?;
    let request = reader.message(MAX_JOIN_REQUEST, deadline).await?;
    let Joiner { identity, token_id } = joiner;
    let question =
        query_owner(owner, |reply| Incoming::Join { identity, token_id, request, reply });
    let answer = match timeout(shell.limits.join_answer, question).await {
        Ok(Some(Ok(bytes))) if bytes.len() <= MAX_JOIN_ANSWER => JoinResponse::Admitted(bytes),
        Ok(Some(Ok(_))) => {
            tracing::warn!("the response to a join request exceeds the size limit");
            JoinResponse::Refused(Refusal::Busy.into())
        }
        Ok(Some(Err(refusal))) => JoinResponse::Refused(refusal),
        Ok(None) | Err(_) => JoinResponse::Refused(JoinRefusal::Known(Refusal::Busy)),
    };
    let admitted = matches!(answer, JoinResponse::Admitted(_));
    writer.message(&answer.into_bytes(), Instant::now() + shell.limits.message).await?;
    Ok(admitted)
}
