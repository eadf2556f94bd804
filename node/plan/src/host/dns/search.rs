//! Prevents a resolver's search list from resolving an internal name to an external host.
//!
//! After an empty response for the internal name `db`, glibc tries `db.corp.example` regardless of the response code,
//! and a wildcard record in that domain would match. If such an expanded query immediately follows the internal one, it
//! therefore gets no address either. At any other time, the expanded name is forwarded like any external name.

use alloc::{collections::BTreeMap, string::String};

use super::{Family, Verdict, view::strip_domain};

/// Maximum delay between a query for an internal name and the follow-up query with a search domain appended. A later
/// query is treated as unrelated.
const SEARCH_TIMEOUT_MS: u64 = 2_000;
/// Maximum number of searches tracked per sandbox and address family. The oldest is evicted first.
const MAX_SEARCHES: usize = 256;

/// The internal names whose recent lookups in a sandbox returned no address, each with the time and the result of the
/// lookup.
#[derive(Debug, Default)]
pub struct Searches {
    v4: BTreeMap<String, (u64, Verdict)>,
    v6: BTreeMap<String, (u64, Verdict)>,
}

/// The domains that a resolver appends to names, in lower case and without dots at their ends.
#[derive(Clone, Copy, Debug)]
pub struct SearchList<'a> {
    /// The domain of internal names.
    pub own: &'a str,
    /// The host's search list.
    pub others: &'a [String],
}

impl Searches {
    /// Takes the lookup result of a [`View`](super::View), and returns the result to send to the sandbox. The result is
    /// replaced if the name is a search list expansion of an internal name that has just returned no address.
    pub fn handle(
        &mut self,
        now_ms: u64,
        list: SearchList<'_>,
        (name, family): (&str, Family),
        verdict: Verdict,
    ) -> Verdict {
        let names = if family == Family::V4 { &mut self.v4 } else { &mut self.v6 };
        let short = strip_domain(name, list.own).unwrap_or(name);
        if matches!(verdict, Verdict::NoData | Verdict::Unsure) {
            if let Some(known) = names.get_mut(short) {
                *known = (now_ms, verdict);
                return verdict;
            }
            if names.len() >= MAX_SEARCHES {
                let oldest = names.values().map(|(at_ms, _)| *at_ms).min();
                names.retain(|_, (at_ms, _)| Some(*at_ms) != oldest);
            }
            names.insert(short.into(), (now_ms, verdict));
            return verdict;
        }
        names.remove(short);
        if verdict != Verdict::NotOurs {
            return verdict;
        }
        let mut begun =
            list.others.iter().filter_map(|domain| names.get(strip_domain(name, domain)?));
        let running = begun.find(|(at_ms, _)| now_ms.saturating_sub(*at_ms) < SEARCH_TIMEOUT_MS);
        running.map_or(verdict, |(_, verdict)| *verdict)
    }
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::{
        Family::{V4, V6},
        Verdict::{Found, NoData, NotOurs, Unsure},
        *,
    };

    #[test]
    fn an_internal_name_retried_with_a_search_domain_is_not_forwarded_upstream() {
        let list = SearchList { own: "our.internal", others: &["corp.example".into()] };
        let mut searches = Searches::default();
        for (now_ms, name, family, of_view, expected) in [
            (0, "db.corp.example", V4, NotOurs, NotOurs),
            (0, "db.our.internal", V4, NoData, NoData),
            (1, "db.corp.example", V4, NotOurs, NoData),
            (1, "db.corp.example", V6, NotOurs, NotOurs),
            (1, "db.other.example", V4, NotOurs, NotOurs),
            (SEARCH_TIMEOUT_MS, "db.corp.example", V4, NotOurs, NotOurs),
            (5_000, "db", V4, Unsure, Unsure),
            (5_001, "db.corp.example", V4, NotOurs, Unsure),
            (5_002, "db", V4, Found, Found),
            (5_003, "db.corp.example", V4, NotOurs, NotOurs),
        ] {
            let told = searches.handle(now_ms, list, (name, family), of_view);
            assert_eq!(told, expected, "{name} at {now_ms}");
        }
        for n in 0..=MAX_SEARCHES as u64 {
            searches.handle(n, list, (&format!("n{n}"), V6), NoData);
        }
        assert!(searches.v6.len() == MAX_SEARCHES && !searches.v6.contains_key("n0"));
    }
}
