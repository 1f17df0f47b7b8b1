//! What has happened to a member since its start, for the timeline of the console: elections, alarms, changes of members
//! and large deletes. The log has the same facts for longer. The member's behaviour does not depend on them.

use std::collections::VecDeque;

use daymark_core::machine::unix_secs;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// A member keeps this many of each kind, so that a flood of one kind hides no other.
const OF_KIND_MAX: usize = 50;

/// The latest happenings, the oldest first.
#[derive(Default)]
pub struct Happenings(Mutex<VecDeque<(&'static str, Value)>>);

impl Happenings {
    /// Notes that something of `kind` happens now. `details` is an object, whose `text` says what.
    pub fn note(&self, kind: &'static str, mut details: Value) {
        details["kind"] = kind.into();
        if details["time"].is_null() {
            details["time"] = unix_secs().into();
        }
        let mut all = self.0.lock();
        let mut alike = all.iter().enumerate().filter(|(_, (other, _))| *other == kind).map(|(place, _)| place);
        if let Some(oldest) = alike.next().filter(|_| alike.count() + 1 >= OF_KIND_MAX) {
            all.remove(oldest);
        }
        all.push_back((kind, details));
    }

    /// As [`Happenings::note`], for what needs only a text.
    pub fn tell(&self, kind: &'static str, text: String) {
        self.note(kind, json!({ "text": text }));
    }

    /// All of them as a list.
    pub fn to_json(&self) -> Value {
        self.0.lock().iter().map(|(_, details)| details.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_kind_hides_no_other() {
        let happenings = Happenings::default();
        happenings.tell("alarm", "first".into());
        (0..200).for_each(|number| happenings.tell("delete", number.to_string()));
        let all = happenings.to_json();
        assert_eq!(all.as_array().map(Vec::len), Some(1 + OF_KIND_MAX));
        assert_eq!([&all[0]["text"], &all[1]["text"]], ["first", "150"]);
    }
}
