//! Region label rules in PD's JSON format, in which they are also stored.

use super::duration;
use base::UnixTime;
use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
use serde::{Deserialize, Serialize};

const KEY_RANGE: &str = "key-range";
const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Why a rule is invalid. The texts are PD's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages say it all")]
pub enum LabelRuleError {
    #[error("[PD:region:ErrRegionRuleContent]invalid region rule content, {0}")]
    Content(String),
    #[error("[PD:hex:ErrHexDecodingString]decode string {0} error")]
    Hex(String),
}

fn invalid(reason: impl Into<String>) -> LabelRuleError {
    LabelRuleError::Content(reason.into())
}

/// Labels for the regions in some key ranges.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct LabelRule {
    pub id: String,
    /// Where rules give a key different values, the one with the highest index wins.
    pub index: i64,
    pub labels: Vec<Label>,
    rule_type: String,
    data: Vec<KeyRange>,
}

/// One label of a rule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the field names say it all")]
pub struct Label {
    pub key: String,
    pub value: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    ttl: String,
    /// The start of the TTL, such as `Mon Jan  2 15:04:05 UTC 2006`.
    #[serde(skip_serializing_if = "String::is_empty")]
    start_at: String,
    #[serde(skip)]
    expiry: Option<UnixTime>,
}

/// A range of encoded keys. An empty end is unbounded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct KeyRange {
    start_key: String,
    end_key: String,
    #[serde(skip)]
    pub(super) start: Vec<u8>,
    #[serde(skip)]
    pub(super) end: Vec<u8>,
}

impl LabelRule {
    /// Validates a rule from a request, starts its TTLs, and drops the labels that have expired.
    pub fn accept(self, now: UnixTime) -> Result<LabelRule, LabelRuleError> {
        let rule = self.resolve(now)?;
        base::keys::check_bounds(rule.data.iter().flat_map(|range| [&range.start, &range.end])).map_err(invalid)?;
        rule.unexpired(now).ok_or_else(|| invalid("region label with expired ttl"))
    }

    /// Decodes a stored rule. Its labels may have expired.
    pub fn decode(json: &[u8]) -> Option<LabelRule> {
        serde_json::from_slice::<LabelRule>(json).ok()?.resolve(UnixTime(0)).ok()
    }

    /// Encodes the rule for storage.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings, integers and lists always serialize")
    }

    /// Returns when the first label expires.
    pub fn expiry(&self) -> Option<UnixTime> {
        self.labels.iter().filter_map(|label| label.expiry).min()
    }

    /// Returns the rule without its expired labels, or `None` if no label is left.
    pub fn unexpired(mut self, now: UnixTime) -> Option<LabelRule> {
        self.labels.retain(|label| label.expiry.is_none_or(|expiry| expiry > now));
        (!self.labels.is_empty()).then_some(self)
    }

    pub(super) fn ranges(&self) -> &[KeyRange] {
        &self.data
    }

    /// Checks the fields, and derives the keys and expiry times from their texts.
    fn resolve(mut self, now: UnixTime) -> Result<LabelRule, LabelRuleError> {
        if self.id.is_empty() {
            return Err(invalid("empty rule id"));
        }
        if self.labels.is_empty() {
            return Err(invalid("no region labels"));
        }
        if self.rule_type != KEY_RANGE {
            return Err(invalid(format!("invalid rule type: {}", self.rule_type)));
        }
        if self.data.is_empty() {
            return Err(invalid("no key ranges"));
        }
        self.labels.iter_mut().try_for_each(|label| label.resolve(now))?;
        self.data.iter_mut().try_for_each(KeyRange::resolve)?;
        Ok(self)
    }
}

impl Label {
    fn resolve(&mut self, now: UnixTime) -> Result<(), LabelRuleError> {
        if self.key.is_empty() {
            return Err(invalid("empty region label key"));
        }
        if self.value.is_empty() {
            return Err(invalid("empty region label value"));
        }
        if self.ttl.is_empty() {
            return Ok(());
        }
        if self.start_at.is_empty() {
            self.start_at = print_date(now);
        }
        let bad = |text: &str| invalid(format!("region label with invalid ttl info {text:?}"));
        let ttl = duration::parse(&self.ttl).ok_or_else(|| bad(&self.ttl))?;
        let start = parse_date(&self.start_at).ok_or_else(|| bad(&self.start_at))?;
        self.expiry = Some(UnixTime(start.0.saturating_add(u64::try_from(ttl.as_nanos()).unwrap_or(u64::MAX))));
        Ok(())
    }
}

impl KeyRange {
    fn resolve(&mut self) -> Result<(), LabelRuleError> {
        let decode = |digits: &String| hex::decode(digits).map_err(|_| LabelRuleError::Hex(digits.clone()));
        (self.start, self.end) = (decode(&self.start_key)?, decode(&self.end_key)?);
        if !self.end.is_empty() && self.end <= self.start {
            return Err(invalid("endKey should be greater than startKey"));
        }
        Ok(())
    }

    /// Returns whether all of `[start, end)` is in this range.
    pub(super) fn covers(&self, start: &[u8], end: &[u8]) -> bool {
        *self.start <= *start && !base::keys::ends_before(&self.end, end)
    }
}

/// Rounds up to a whole second, so that no label expires early.
fn print_date(time: UnixTime) -> String {
    let seconds = i64::try_from(time.0.div_ceil(NANOS_PER_SECOND)).ok();
    let time = seconds.and_then(|seconds| Timestamp::from_second(seconds).ok()).unwrap_or(Timestamp::MAX);
    time.strftime("%a %b %e %H:%M:%S UTC %Y").to_string()
}

/// Reads the time as UTC, as Go does with a zone abbreviation other than the local one.
fn parse_date(text: &str) -> Option<UnixTime> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let [_weekday, month, day, time, _zone, year] = words.as_slice() else { return None };
    let time = DateTime::strptime("%Y %b %d %H:%M:%S", format!("{year} {month} {day:0>2} {time}")).ok()?;
    u64::try_from(TimeZone::UTC.to_timestamp(time).ok()?.as_nanosecond()).ok().map(UnixTime)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const NOW: UnixTime = UnixTime(951_868_799_500_000_000);

    fn accept(pointer: &str, value: Value) -> Result<LabelRule, LabelRuleError> {
        let labels = json!([{ "key": "k", "value": "v", "ttl": "1m", "start_at": "" }]);
        let data = json!([{ "start_key": "61", "end_key": "6A" }]);
        let mut rule = json!({ "id": "r", "labels": labels, "rule_type": "key-range", "data": data });
        *rule.pointer_mut(pointer).expect(pointer) = value;
        serde_json::from_value::<LabelRule>(rule).expect("a rule").accept(NOW)
    }

    #[test]
    fn a_stored_rule_keeps_its_expiry() {
        let rule = accept("/id", json!("a/b")).expect("valid");
        let stored = br#"{"id":"a/b","index":0,"labels":[{"key":"k","value":"v","ttl":"1m","start_at":"Wed Mar  1 00:00:00 UTC 2000"}],"rule_type":"key-range","data":[{"start_key":"61","end_key":"6A"}]}"#;
        assert_eq!(rule.encode(), stored);
        assert_eq!(LabelRule::decode(stored).as_ref(), Some(&rule));
        let expiry = UnixTime(NOW.0 + 60_500_000_000);
        assert_eq!(rule.expiry(), Some(expiry));
        assert!(rule.clone().unexpired(UnixTime(expiry.0 - 1)).is_some() && rule.unexpired(expiry).is_none());
    }

    #[test]
    fn invalid_rules_are_refused() {
        for (pointer, value, text) in [
            ("/id", json!(""), "empty rule id"),
            ("/labels", json!([]), "no region labels"),
            ("/labels/0/key", json!(""), "empty region label key"),
            ("/labels/0/value", json!(""), "empty region label value"),
            ("/labels/0/ttl", json!("soon"), "invalid ttl"),
            ("/labels/0/start_at", json!("Wed Mar 41 00:00:00 UTC 2000"), "invalid ttl"),
            ("/labels/0/start_at", json!("Sat Jan  1 00:00:00 UTC 2000"), "expired ttl"),
            ("/rule_type", json!("table"), "invalid rule type"),
            ("/data", json!([]), "no key ranges"),
            ("/data/0/start_key", json!("6"), "decode string 6"),
            ("/data/0/end_key", json!("61"), "endKey should be greater"),
        ] {
            let error = accept(pointer, value).expect_err(text).to_string();
            assert!(error.contains(text), "{error}");
        }
    }
}
