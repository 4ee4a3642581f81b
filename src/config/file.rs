//! Reads a TOML file as editors save it, and explains its syntax errors.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, ensure};
use toml::de::{DeTable, DeValue};

/// No configuration is this large, but a device or a file that was named by mistake may be.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The characters of a faulty line that an error quotes.
const QUOTED_CHARS_MAX: usize = 120;

/// A parsed file.
pub(super) struct Document {
    pub(super) table: toml::Table,
    name: String,
    /// The line of each dotted key.
    lines: BTreeMap<String, usize>,
}

impl Document {
    pub(super) fn read(path: &Path) -> Result<Document> {
        let (name, mut bytes) = (path.display().to_string(), Vec::new());
        std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .with_context(|| format!("failed to read {name}"))?;
        ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "{name} is too large for a configuration file; check --config");
        Document::parse(&name, &bytes)
    }

    /// Parses UTF-8, or UTF-16 with a byte order mark, with any kind of line end.
    pub(super) fn parse(name: &str, bytes: &[u8]) -> Result<Document> {
        let text =
            decode(bytes).map_err(|line| anyhow!("{name}, line {line}: unknown encoding; save the file as UTF-8"))?;
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
        let explain = |error| syntax_error(name, &text, &error);
        let ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let mut lines = BTreeMap::new();
        collect_lines("", DeTable::parse(&text).map_err(explain)?.get_ref(), &ends, &mut lines);
        Ok(Document { table: text.parse().map_err(explain)?, name: name.to_owned(), lines })
    }

    /// Returns the file's name and the line of `key`, for messages.
    pub(super) fn place(&self, key: &str) -> String {
        self.lines.get(key).map_or_else(|| self.name.clone(), |line| format!("{}, line {line}", self.name))
    }
}

/// Returns the dotted key of `name` in the table `prefix`.
pub(super) fn dotted(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") }
}

/// Returns the text, or the number of the first line that cannot be decoded.
fn decode(bytes: &[u8]) -> Result<String, usize> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = rest.as_chunks();
        let mut text = String::new();
        for decoded in char::decode_utf16(pairs.iter().copied().map(unit)) {
            text.push(decoded.map_err(|_| line_at(text.as_bytes(), usize::MAX))?);
        }
        if odd.is_empty() { Ok(text) } else { Err(line_at(text.as_bytes(), usize::MAX)) }
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => match bytes.iter().position(|byte| *byte == 0) {
            Some(offset) => Err(line_at(bytes, offset)),
            None => str::from_utf8(bytes).map(str::to_owned).map_err(|error| line_at(bytes, error.valid_up_to())),
        },
    }
}

fn line_at(bytes: &[u8], offset: usize) -> usize {
    1 + bytes.iter().take(offset).filter(|byte| **byte == b'\n').count()
}

/// Records the line of each key. `ends` has the offsets of the line ends. The parser limits the depth of tables.
fn collect_lines(prefix: &str, table: &DeTable<'_>, ends: &[usize], lines: &mut BTreeMap<String, usize>) {
    for (name, value) in table {
        let key = dotted(prefix, name.get_ref());
        if let DeValue::Table(inner) = value.get_ref() {
            collect_lines(&key, inner, ends, lines);
        }
        lines.insert(key, 1 + ends.partition_point(|end| *end < name.span().start));
    }
}

fn syntax_error(name: &str, text: &str, error: &toml::de::Error) -> anyhow::Error {
    let Some(span) = error.span() else { return anyhow!("{name}: {}", error.message()) };
    let number = line_at(text.as_bytes(), span.start.min(text.trim_end().len()));
    let line = text.lines().nth(number - 1).unwrap_or_default().trim_matches([' ', '\t']);
    if line.contains("access-key") {
        return anyhow!(
            "{name}, line {number}, which has a credential: {}; check its quotes and commas",
            error.message()
        );
    }
    let quoted: String = line.chars().take(QUOTED_CHARS_MAX).collect();
    anyhow!("{name}, line {number}: `{quoted}`: {}; {}", error.message(), remedy(&quoted, error.message()))
}

/// Suggests how to correct a line that the parser has rejected with `message`.
fn remedy(line: &str, message: &str) -> String {
    let code = line.split('#').next().unwrap_or_default();
    // The parts between straight quotes are strings, which may hold any character.
    let foreign = code.split(['"', '\'']).step_by(2).flat_map(str::chars).find(|character| !character.is_ascii());
    match (foreign, code.split_once('=')) {
        _ if line.starts_with("```") => "remove the Markdown code fence".into(),
        _ if line.starts_with(';') || line.starts_with("//") => "start a comment with #".into(),
        _ if message.contains("duplicate") => "give each key and each section only once".into(),
        (Some('“' | '”' | '„' | '‘' | '’'), _) => "use straight quotes".into(),
        (Some(other), _) => format!("replace the character U+{:04X} with plain ASCII", u32::from(other)),
        (None, Some((key, value))) => remedy_for_value(key.trim(), value.trim()),
        (None, None) => "write a section as [name], and a setting as key = \"value\"".into(),
    }
}

fn remedy_for_value(key: &str, value: &str) -> String {
    let is_any = |words: &[&str]| words.iter().any(|word| value.eq_ignore_ascii_case(word));
    if key.contains(' ') {
        format!("join the words of the key, as in {}", key.replace(' ', "-"))
    } else if value.is_empty() {
        "give a value, or remove the line".into()
    } else if is_any(&["true", "yes", "on"]) {
        format!("write {key} = true")
    } else if is_any(&["false", "no", "off"]) {
        format!("write {key} = false")
    } else if value.contains('\\') {
        "put a value with backslashes in single quotes".into()
    } else if value.starts_with(['"', '\'', '[', '{']) {
        "check the quotes, brackets and commas, and put each string in quotes".into()
    } else if value.chars().all(|character| character.is_ascii_digit() || ", ".contains(character)) {
        "write the number without separators or leading zeros, and a fraction with a point".into()
    } else {
        format!("put the value in quotes: {key} = \"{value}\"")
    }
}
