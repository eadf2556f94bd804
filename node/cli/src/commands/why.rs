//! Prints why a container can or can't reach a destination.

use std::time::Duration;

use netnode_api::{
    client::Client,
    why::{Step, StepResult, WhyRequest},
};

use super::print_json;
use crate::{Io, failure::Failure, terminal::Tone, text};

/// The timeout of a `why` request. It is long because DNS lookups, path tests and connections may all time out, one
/// after the other.
const TIMEOUT: Duration = Duration::from_mins(1);

/// Prints a line for each check; the exit code says whether one failed.
pub(super) async fn why(
    client: &Client,
    io: &mut Io<'_>,
    request: &WhyRequest,
    json: bool,
) -> Result<(), Failure> {
    let explanation = client.clone().with_timeout(TIMEOUT).why(request).await?;
    if json {
        print_json(io, &explanation)?;
    } else {
        explanation.steps.iter().try_for_each(|step| print(io, step))?;
    }
    if explanation.works { Ok(()) } else { Err(Failure::Faults) }
}

fn print(io: &mut Io<'_>, step: &Step) -> Result<(), Failure> {
    let (label, tone) = match step.result {
        StepResult::Ok => ("ok  ", Tone::Good),
        StepResult::Fail => ("FAIL", Tone::Bad),
        _ => ("warn", Tone::Warning),
    };
    let (label, check) = (tone.paint(label, io.terminal.color), text::escaped(&step.check));
    writeln!(io.out, "{label}  {check:<8}  {}", text::escaped(&step.detail))?;
    if let Some(advice) = &step.advice {
        writeln!(io.out, "      {}", text::escaped(advice))?;
    }
    Ok(())
}
