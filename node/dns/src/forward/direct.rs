//! Sends a query to the resolvers that one sandbox has chosen, in the way that Docker does.
//!
//! The responses are specific to that sandbox, so they must never be cached or shared.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    answer::QuestionResult,
    exchange::{Attempt, Question, Resolver, exchange},
    query::ForwardedQuery,
    sandbox::Sandbox,
};
use crate::{Server, counters::Counters};

/// The time after which the next server is asked. Docker waits as long.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);

/// Asks each server once, in order. Returns `None` if all of them fail.
pub(crate) async fn ask_servers(
    servers: &[Server],
    sandbox: Option<&Sandbox>,
    asked: &ForwardedQuery,
) -> Option<Vec<u8>> {
    let question = Question::from_query(asked)?;
    // Use throwaway counters, because the upstream metrics cover only the host's resolvers and not a sandbox's own.
    let counters = Counters::default();
    for &Server { address, is_in_sandbox } in servers {
        let resolver = if is_in_sandbox {
            Resolver::InSandbox(sandbox?, address)
        } else {
            Resolver::Upstream(address)
        };
        let until = Instant::now() + SERVER_TIMEOUT;
        for without_edns in [false, true] {
            match exchange(resolver, &question, without_edns, (until, until), &mut None, &counters)
                .await
            {
                Attempt::Answer(answer) => {
                    let (now, mut out) = (Instant::now().into_std(), Vec::new());
                    QuestionResult::new(answer, now).write_response(asked, now, &mut out);
                    return Some(out);
                }
                Attempt::Refused { form: true } => {}
                Attempt::Refused { .. } | Attempt::TimedOut | Attempt::Unreachable => break,
            }
        }
    }
    None
}
