//! Compares the shapes of two JSON responses, to check that a script written for one can read the other.

use serde_json::Value;

/// Returns the paths where `ours` lacks a field of `theirs` or has another type. Extra fields are allowed. In arrays
/// and in maps with numeric keys, the first entry of `ours` stands for all. Null and empty values match any contents.
pub fn differences(theirs: &Value, ours: &Value) -> Vec<String> {
    let mut found = Vec::new();
    compare("", theirs, ours, &mut found);
    found
}

fn has_numeric_keys(map: &serde_json::Map<String, Value>) -> bool {
    map.keys().all(|key| key.bytes().all(|byte| byte.is_ascii_digit()))
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

fn compare(path: &str, theirs: &Value, ours: &Value, found: &mut Vec<String>) {
    match (theirs, ours) {
        (Value::Null, _) | (_, Value::Null) => {}
        (Value::Array(theirs), Value::Array(ours)) => {
            let pairs = theirs.iter().zip(ours.first().into_iter().cycle());
            pairs.for_each(|(theirs, ours)| compare(&format!("{path}[]"), theirs, ours, found));
        }
        (Value::Object(theirs), Value::Object(ours)) if has_numeric_keys(theirs) => {
            let pairs = theirs.values().zip(ours.values().next().into_iter().cycle());
            pairs.for_each(|(theirs, ours)| compare(&format!("{path}.N"), theirs, ours, found));
        }
        (Value::Object(theirs), Value::Object(ours)) => {
            for (name, theirs) in theirs {
                match ours.get(name) {
                    Some(ours) => compare(&format!("{path}.{name}"), theirs, ours, found),
                    None => found.push(format!("{path}.{name} is missing: {theirs}")),
                }
            }
        }
        _ if kind(theirs) == kind(ours) => {}
        _ => found.push(format!("{path} is {}, not {}", kind(ours), kind(theirs))),
    }
}

#[cfg(test)]
mod tests {
    use super::differences;
    use serde_json::json;

    #[test]
    fn reports_missing_fields_and_type_mismatches() {
        let theirs =
            json!({ "count": 1, "stores": [{ "id": 1, "labels": null }, { "id": 4, "up": true }], "by": { "7": "x" } });
        let same =
            json!({ "count": 5.5, "stores": [{ "id": 9, "labels": [], "up": false }], "by": { "8": "" }, "more": 1 });
        assert!(differences(&theirs, &same).is_empty());
        let empty = json!({ "count": 0, "stores": [], "by": {} });
        assert!(differences(&theirs, &empty).is_empty());
        let other = json!({ "count": "1", "stores": [{ "id": 9 }], "by": { "8": 8 } });
        let found = differences(&theirs, &other).join("\n");
        for part in
            [".count is a string, not a number", ".stores[].up is missing", ".by.N is a number", ".stores[].labels"]
        {
            assert!(found.contains(part), "{part}: {found}");
        }
    }
}
