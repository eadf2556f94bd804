//! Properties of the terminal: whether there is one, its width, and whether colours are allowed.

use std::{
    env,
    io::{self, IsTerminal},
};

use anstyle::{AnsiColor, Style};
use clap::ValueEnum;
use tokio::io::{Interest, unix::AsyncFd};

/// When to colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ColorChoice {
    /// On a terminal, unless `NO_COLOR` is set.
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

/// The terminal that a command line runs on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Terminal {
    /// The terminal's width in columns; `None` if standard output is not a terminal.
    pub width: Option<usize>,
    /// Whether results are coloured.
    pub color: bool,
    /// Whether errors are coloured.
    pub err_color: bool,
    /// Whether the user can be prompted.
    pub interactive: bool,
}

/// The fallback for terminals that don't report their width.
const DEFAULT_WIDTH: usize = 80;

impl Terminal {
    /// Detects the properties from the process's standard streams and environment.
    pub fn detect() -> Self {
        let (out, err) = (io::stdout().is_terminal(), io::stderr().is_terminal());
        let reported = terminal_size::terminal_size().map(|(width, _)| usize::from(width.0));
        let chosen = env::var("COLUMNS").ok().and_then(|text| text.parse().ok());
        let width = chosen.or(reported).filter(|width| *width > 0).unwrap_or(DEFAULT_WIDTH);
        // Any non-empty value disables colour; see https://no-color.org.
        let plain = env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || env::var_os("TERM").is_some_and(|term| term == "dumb");
        Self {
            width: out.then_some(width),
            color: out && !plain,
            err_color: err && !plain,
            interactive: io::stdin().is_terminal() && err,
        }
    }

    /// Selects the text for a pipe, which must stay stable for scripts, or the clearer text for a terminal.
    pub(crate) fn wording<'a>(self, piped: &'a str, on_terminal: &'a str) -> &'a str {
        if self.width.is_some() { on_terminal } else { piped }
    }

    /// Applies the `--color` option.
    #[must_use]
    pub fn with_color(mut self, choice: ColorChoice) -> Self {
        match choice {
            ColorChoice::Auto => {}
            ColorChoice::Always => (self.color, self.err_color) = (true, true),
            ColorChoice::Never => (self.color, self.err_color) = (false, false),
        }
        self
    }
}

/// Waits until the reader of the process's standard output has gone. Fails if the output can't be polled, as with a file.
pub(crate) async fn output_closed() -> io::Result<()> {
    #[allow(deprecated, reason = "the descriptor stays open; its successor is unsafe to call")]
    let output = AsyncFd::with_interest(io::stdout(), Interest::WRITABLE)?;
    loop {
        let mut event = output.writable().await?;
        if event.ready().is_write_closed() {
            return Ok(());
        }
        event.clear_ready();
    }
}

/// The role of a piece of text, which determines its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Heading,
    Good,
    Warning,
    Bad,
    Dimmed,
}

impl Tone {
    pub(crate) fn style(self) -> Style {
        match self {
            Self::Plain => Style::new(),
            Self::Heading => Style::new().bold(),
            Self::Good => AnsiColor::Green.on_default(),
            Self::Warning => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default().bold(),
            Self::Dimmed => Style::new().dimmed(),
        }
    }

    /// Wraps `text` in this tone's ANSI style if `color` is set.
    pub(crate) fn paint(self, text: &str, color: bool) -> String {
        let style = self.style();
        if color { format!("{style}{text}{style:#}") } else { text.to_owned() }
    }
}
