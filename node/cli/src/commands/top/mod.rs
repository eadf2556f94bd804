//! `top` shows a live view of the node's activity and problems.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `sample` | samples the node and computes rates |
//! | `frame` | renders a frame as text |
//! | `screen` | sets up and restores the terminal |

mod frame;
mod sample;
mod screen;

use std::time::Duration;

use netnode_api::client::Client;
use tokio::time::{Instant, sleep_until};

use super::print_json;
use crate::{Io, failure::Failure};
use sample::{Frame, Sample};
use screen::{ExitSignals, Screen};

/// Options of the `top` command.
pub(super) struct Options {
    pub(super) interval: Duration,
    /// Whether to exit after one frame.
    pub(super) once: bool,
    pub(super) json: bool,
}

/// Shows frames until the user quits.
pub(super) async fn top(client: &Client, io: &mut Io<'_>, view: Options) -> Result<(), Failure> {
    let live = io.terminal.width.is_some() && io.terminal.interactive && !view.once && !view.json;
    let mut before = Sample::take(client).await?;
    let mut screen = if live { Some(Screen::open(io.out)?) } else { None };
    if live {
        screen::show(io, &["Collecting statistics. Press q to quit.".to_owned()])?;
    }
    let mut end = ExitSignals::listen()?;
    loop {
        let next = Instant::now() + view.interval;
        tokio::select! {
            () = sleep_until(next) => {}
            () = end.received() => return Ok(()),
            () = wait_for_quit(screen.as_mut()) => return Ok(()),
        }
        let now = Sample::take(client).await?;
        let frame = Frame::between(&before, &now);
        if view.json {
            print_json(io, &frame)?;
        } else if live {
            let lines = frame::lines(&frame, &now, io.terminal)?;
            screen::show(io, &lines)?;
        } else {
            for line in frame::lines(&frame, &now, io.terminal)? {
                writeln!(io.out, "{line}")?;
            }
        }
        io.out.flush()?;
        if view.once {
            return Ok(());
        }
        if !live && !view.json {
            writeln!(io.out)?;
        }
        before = now;
    }
}

/// Waits for the quit key. Never completes without a terminal.
async fn wait_for_quit(screen: Option<&mut Screen>) {
    match screen {
        Some(screen) => screen.wait_for_quit().await,
        None => std::future::pending().await,
    }
}
