//! Formats values for display. Untrusted text is escaped so that it cannot move the cursor, break a line or
//! change the text direction.

use std::fmt::{Display, Write};

use netnode_api::Payload;
use unicode_width::UnicodeWidthChar;

/// Escapes control characters and backslashes, so that the result is one unambiguous line.
pub(crate) fn escaped(text: &str) -> String {
    escape_controls(&text.replace('\\', "\\\\"))
}

/// Like [`escaped`], but keeps backslashes, so that escaped text is not escaped twice.
pub(crate) fn escape_controls(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' => shown.push_str("\\n"),
            '\r' => shown.push_str("\\r"),
            '\t' => shown.push_str("\\t"),
            c if needs_escaping(c) => {
                // Writing to a String can't fail.
                let _ = write!(shown, "\\u{{{:x}}}", u32::from(c));
            }
            c => shown.push(c),
        }
    }
    shown
}

/// Escapes terminal control characters in a JSON document, for example as `\u009b`, without changing its
/// meaning.
///
/// `serde_json` escapes only the controls below U+0020. All others can occur only inside strings.
pub(crate) fn json(document: &str) -> String {
    let mut shown = String::with_capacity(document.len());
    for c in document.chars() {
        if c < ' ' || !needs_escaping(c) {
            shown.push(c);
            continue;
        }
        for unit in c.encode_utf16(&mut [0; 2]) {
            // Writing to a String can't fail.
            let _ = write!(shown, "\\u{unit:04x}");
        }
    }
    shown
}

/// Whether `text` needs no escaping, apart from newlines and tabs.
pub(crate) fn is_plain(text: &str) -> bool {
    text.chars().all(|c| matches!(c, '\n' | '\t') || !needs_escaping(c))
}

/// Matches control characters, and the Unicode format characters (Cf) that hide text or change its direction.
fn needs_escaping(c: char) -> bool {
    let hides = matches!(c, '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}');
    hides || c.is_control()
}

/// Formats bytes as escaped text if they are UTF-8, or else in hexadecimal with a `0x` prefix.
pub(crate) fn payload(payload: &Payload) -> String {
    match payload.as_text().filter(|text| !text.contains('\0')) {
        Some(text) => escaped(text),
        None => format!("0x{}", payload.to_hex()),
    }
}

/// Like [`payload`], but keeps newlines, tabs and backslashes, so that ordinary text is unchanged.
pub(crate) fn multiline(value: &Payload) -> String {
    let Some(text) = value.as_text().filter(|text| !text.contains('\0')) else {
        return payload(value);
    };
    let line = |line: &str| line.split('\t').map(escape_controls).collect::<Vec<_>>().join("\t");
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

/// The display width of `text` in terminal columns.
pub(crate) fn width(text: &str) -> usize {
    text.chars().map(|c| c.width().unwrap_or(0)).sum()
}

/// The end at which text is truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cut {
    Start,
    End,
}

/// Truncates `text` to `limit` columns, and marks the cut with `…`.
pub(crate) fn fit(text: &str, limit: usize, cut: Cut) -> String {
    if width(text) <= limit {
        return text.to_owned();
    }
    let room = limit.saturating_sub(1);
    let mut used = 0;
    let mut fits = |c: &char| {
        used += c.width().unwrap_or(0);
        used <= room
    };
    match cut {
        Cut::End => text.chars().take_while(&mut fits).chain(['…']).collect(),
        Cut::Start => {
            let kept: Vec<char> = text.chars().rev().take_while(&mut fits).collect();
            ['…'].into_iter().chain(kept.into_iter().rev()).collect()
        }
    }
}

/// Breaks `text` at spaces into lines of at most `limit` columns. A longer word gets its own line.
pub(crate) fn wrap(text: &str, limit: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if width(line) + width(word) < limit => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// A number followed by a regular noun: "1 host", "2 hosts".
pub(crate) fn counted(number: impl Display, noun: &str) -> String {
    let text = format!("{number} {noun}");
    if text.starts_with("1 ") { text } else { text + "s" }
}

/// The first digits of an id, enough to tell nodes apart.
pub(crate) fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

/// A time span in its two largest units at most.
pub(crate) fn duration(ms: u64) -> String {
    let secs = ms / 1000;
    match secs {
        0 => format!("{ms}ms"),
        1..60 => format!("{secs}s"),
        60..3600 => format!("{}m{:02}s", secs / 60, secs % 60),
        3600..86_400 => format!("{}h{:02}m", secs / 3600, secs / 60 % 60),
        _ => format!("{}d{:02}h", secs / 86_400, secs / 3600 % 24),
    }
}

/// A time span in one unit, for narrow columns.
pub(crate) fn age(ms: u64) -> String {
    let secs = ms / 1000;
    match secs {
        0 => "<1s".to_owned(),
        1..60 => format!("{secs}s"),
        60..3600 => format!("{}m", secs / 60),
        3600..86_400 => format!("{}h", secs / 3600),
        _ => format!("{}d", secs / 86_400),
    }
}

/// Formats microseconds as milliseconds with two decimal places.
pub(crate) fn millis(us: u64) -> String {
    format!("{}.{:02}ms", us / 1000, us % 1000 / 10)
}

/// Formats the microseconds until a deadline.
pub(crate) fn time_until(us: u64) -> String {
    match us / 1000 {
        ms @ 0..1000 => format!("{ms}ms"),
        ms @ 1000..60_000 => format!("{}.{}s", ms / 1000, ms % 1000 / 100),
        ms => duration(ms),
    }
}

/// Bytes in a unit that keeps the number short.
pub(crate) fn size(bytes: u64) -> String {
    let units = [(1_u64 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    match units.iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, name)) => format!("{}.{}{name}", bytes / unit, bytes % unit * 10 / unit),
        None => format!("{bytes}B"),
    }
}

/// Abbreviates a decimal number of more than ten digits in scientific notation.
pub(crate) fn count(decimal: &str) -> String {
    match (decimal.get(..1), decimal.get(1..2)) {
        (Some(first), Some(second)) if decimal.len() > 10 => {
            format!("{first}.{second}e{}", decimal.len() - 1)
        }
        _ => decimal.to_owned(),
    }
}

/// Formats microseconds since the Unix epoch as an RFC 3339 timestamp in UTC.
pub(crate) fn timestamp(us: u64) -> String {
    let (secs, fraction) = (us / 1_000_000, us % 1_000_000);
    format!("{}T{}.{fraction:06}Z", date(secs), time_of_day(secs))
}

/// Formats a timestamp in at most ten columns: the time if it is less than a day old, or else the date.
pub(crate) fn short_timestamp(us: u64, age_ms: u64) -> String {
    let secs = us / 1_000_000;
    if age_ms < 86_400_000 { time_of_day(secs) } else { date(secs) }
}

fn time_of_day(secs: u64) -> String {
    let secs = secs % 86_400;
    format!("{:02}:{:02}:{:02}", secs / 3600, secs / 60 % 60, secs % 60)
}

/// The Gregorian date, by Hinnant's `civil_from_days` (years counted from March, in eras of 400).
fn date(secs: u64) -> String {
    let days = secs / 86_400 + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    format!("{year:04}-{month:02}-{day:02}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_values_are_escaped() {
        assert_eq!(escaped("a\tb\n\x1b[31m\\"), "a\\tb\\n\\u{1b}[31m\\\\");
        assert_eq!(escaped("grün \u{202e}evil"), "grün \\u{202e}evil");
        assert_eq!(escaped("\u{9b}31m \u{61c}"), "\\u{9b}31m \\u{61c}");
        assert_eq!(payload(&Payload(vec![0xff, 0])), "0xff00");
        let once = escaped("a\\b\u{9b}\n");
        assert_eq!(escape_controls(&once), once);
    }

    #[test]
    fn json_output_escapes_control_characters_losslessly() {
        let text = "a\u{9b}31m\u{7f}\u{202e}\u{e0041}\n\\ grün";
        let document = serde_json::to_string_pretty(&[text]).unwrap();
        let shown = json(&document);
        assert_eq!(shown, "[\n  \"a\\u009b31m\\u007f\\u202e\\udb40\\udc41\\n\\\\ grün\"\n]");
        assert_eq!(serde_json::from_str::<Vec<String>>(&shown).unwrap(), [text]);
    }

    #[test]
    fn truncation_adds_an_ellipsis_and_uses_display_width() {
        assert_eq!(fit("abcdef", 6, Cut::End), "abcdef");
        assert_eq!(fit("abcdef", 4, Cut::End), "abc…");
        assert_eq!(fit("abcdef", 4, Cut::Start), "…def");
        assert_eq!(fit("日本語", 4, Cut::End), "日…");
        assert_eq!(width("日本"), 4);
    }

    #[test]
    fn timestamps_durations_and_sizes_are_human_readable() {
        assert_eq!(timestamp(1_795_492_000_000_123), "2026-11-24T03:46:40.000123Z");
        assert_eq!(timestamp(951_782_400_000_000), "2000-02-29T00:00:00.000000Z");
        assert_eq!(timestamp(0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(short_timestamp(1_795_492_000_000_000, 1), "03:46:40");
        assert_eq!(short_timestamp(1_795_492_000_000_000, 86_400_000), "2026-11-24");
        assert_eq!(duration(999), "999ms");
        assert_eq!(duration(3_661_000), "1h01m");
        assert_eq!(age(3_661_000), "1h");
        assert_eq!(size(1536), "1.5KiB");
        assert_eq!(millis(1234), "1.23ms");
        assert_eq!(count("4294967296"), "4294967296");
        assert_eq!(count("18446744073709551615"), "1.8e19");
    }
}
