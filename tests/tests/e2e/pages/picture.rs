//! Renders commands and their output as a terminal: the picture in the README.
//!
//!     NETDB_PICTURE=docs/images/terminal.svg cargo xtask one --in e2e attach_namespace

use std::{env, fmt::Write, fs, path::Path};

use super::page::Step;

/// The environment variable with the picture's path, relative to the project root.
const PATH: &str = "NETDB_PICTURE";
/// Only commands that contain one of these strings appear in the picture.
const SHOWN: [&str; 5] = ["hosts", "network create", "service create", "service ls", "seq 20"];
/// The width of a character in pixels, followed by the height of a line.
const CHARACTER: f64 = 7.85;
const LINE: usize = 19;
const MARGIN: usize = 18;

/// The lines of the terminal picture, each with a flag that is true for a command and false for output.
#[derive(Default)]
pub(super) struct Picture(Vec<(bool, String)>);

impl Picture {
    pub(super) fn add(&mut self, step: &Step, said: &[String]) {
        let Step { command, host: name, .. } = step;
        if env::var_os(PATH).is_none() || !SHOWN.iter().any(|part| command.contains(part)) {
            return;
        }
        self.0.push((true, format!("{name}# {command}")));
        self.0.extend(said.iter().map(|line| (false, line.replace('\r', ""))));
    }

    /// Writes the SVG file, if `$NETDB_PICTURE` is set.
    pub(super) fn save(&self) {
        let Some(path) = env::var_os(PATH).filter(|_| !self.0.is_empty()) else { return };
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
        fs::write(path, self.draw()).unwrap();
    }

    fn draw(&self) -> String {
        let columns = self.0.iter().map(|(_, line)| line.chars().count()).max().unwrap_or(0);
        let columns = f64::from(u32::try_from(columns).unwrap());
        let (width, height) = (columns * CHARACTER, self.0.len() * LINE + 2 * MARGIN);
        let width = width.ceil() + 40.0;
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
             height=\"{height}\" role=\"img\" aria-label=\"netdbctl on three hosts\">\n\
             <rect width=\"100%\" height=\"100%\" rx=\"8\" fill=\"#161b22\"/>\n\
             <g font-family=\"ui-monospace, monospace\" font-size=\"13\" fill=\"#c9d1d9\">\n"
        );
        for (place, (typed, line)) in self.0.iter().enumerate() {
            let y = MARGIN + place * LINE + 13;
            // Use non-breaking spaces, because SVG collapses runs of ordinary spaces.
            let line = line.replace('&', "&amp;").replace('<', "&lt;").replace(' ', "\u{a0}");
            let look = if *typed { " fill=\"#7ee787\"" } else { "" };
            writeln!(svg, "<text x=\"{MARGIN}\" y=\"{y}\"{look}>{line}</text>").unwrap();
        }
        svg + "</g>\n</svg>\n"
    }
}
