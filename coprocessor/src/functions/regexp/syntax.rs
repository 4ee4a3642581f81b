//! Translates the syntax of RE2, which TiDB uses, to that of the `regex` crate.
//!
//! In RE2, `\d`, `\s`, `\w` and `\b` are ASCII; `\Q…\E` quotes; `\012` is octal; any escaped punctuation, and a brace that
//! starts no repetition, is literal; classes do not nest and have no set operations; and repetitions do not stack.

/// A translation, or the reason for which the pattern is invalid.
type Parsed<T> = Result<T, &'static str>;

const REPEAT_MAX: u32 = 1000;
const INVALID_ESCAPE: &str = "invalid escape sequence";
const INVALID_RANGE: &str = "invalid character class range";

/// Returns the equivalent pattern for `regex`, which reports the remaining errors, such as unbalanced parentheses.
pub(super) fn translate(pattern: &str) -> Parsed<String> {
    let mut translator = Translator { rest: pattern, out: String::new() };
    let mut follows_repetition = false;
    while !translator.rest.is_empty() {
        let is_repetition = translator.repetition()?;
        if !is_repetition {
            translator.item()?;
        } else if follows_repetition {
            return Err("invalid nested repetition operator");
        }
        follows_repetition = is_repetition;
    }
    Ok(translator.out)
}

struct Translator<'a> {
    rest: &'a str,
    out: String,
}

impl<'a> Translator<'a> {
    /// Translates a repetition operator, if one is next.
    fn repetition(&mut self) -> Parsed<bool> {
        let len = if self.rest.starts_with(['*', '+', '?']) { Some(1) } else { counted_repetition_len(self.rest)? };
        let Some(len) = len else { return Ok(false) };
        let is_lazy = self.rest[len..].starts_with('?');
        self.copy(len + usize::from(is_lazy));
        Ok(true)
    }

    fn item(&mut self) -> Parsed<()> {
        if self.eat("(?") {
            self.group()?;
        } else if self.eat("[") {
            self.class()?;
        } else if self.eat(r"\Q") {
            let quoted = self.take_until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
            quoted.chars().for_each(|character| self.push_literal(character));
        } else if self.eat(r"\b") {
            self.out.push_str(r"(?-u:\b)");
        } else if self.eat(r"\B") {
            self.out.push_str(r"(?-u:\B)");
        } else if self.rest.starts_with(r"\A") || self.rest.starts_with(r"\z") {
            self.copy(2);
        } else if self.rest.starts_with(['(', ')', '|', '^', '$', '.']) {
            self.copy(1);
        } else if !self.escaped_class()? {
            let character = self.literal()?;
            self.push_literal(character);
        }
        Ok(())
    }

    /// Translates what follows `(?`: a name, which SQL cannot refer to, or flags.
    fn group(&mut self) -> Parsed<()> {
        if self.eat("P<") || self.eat("<") {
            let is_word = |name: &&str| name.bytes().all(|byte| byte == b'_' || byte.is_ascii_alphanumeric());
            self.take_until(">").filter(|name| !name.is_empty()).filter(is_word).ok_or("invalid named capture")?;
            self.out.push('(');
            return Ok(());
        }
        let behind = self.rest.trim_start_matches(['i', 'm', 's', 'U', '-']);
        if !behind.starts_with([':', ')']) {
            return Err("invalid or unsupported Perl syntax");
        }
        if !self.eat(")") {
            self.out.push_str("(?");
            self.copy(self.rest.len() - behind.len() + 1);
        }
        Ok(())
    }

    /// Translates what follows `[`. A `]` in the first place is literal.
    fn class(&mut self) -> Parsed<()> {
        let opening = if self.eat("^") { "[^" } else { "[" };
        self.out.push_str(opening);
        loop {
            if !self.posix_class()? && !self.escaped_class()? {
                self.class_range()?;
            }
            if self.eat("]") {
                self.out.push(']');
                return Ok(());
            }
        }
    }

    fn class_range(&mut self) -> Parsed<()> {
        let low = self.literal()?;
        self.push_literal(low);
        if !self.rest.starts_with("-]") && self.eat("-") {
            let high = self.literal()?;
            self.out.push('-');
            self.push_literal(high);
        }
        Ok(())
    }

    /// Translates a class such as `[:alpha:]`, if one is next.
    fn posix_class(&mut self) -> Parsed<bool> {
        const NAMES: &str = "alnum alpha ascii blank cntrl digit graph lower print punct space upper word xdigit";
        let Some(rest) = self.rest.strip_prefix("[:") else { return Ok(false) };
        let behind = rest.trim_start_matches(|character: char| character == '^' || character.is_alphanumeric());
        if !behind.starts_with(":]") {
            return Ok(false);
        }
        let name = &rest[..rest.len() - behind.len()];
        if !NAMES.split(' ').any(|known| known == name.trim_prefix('^')) {
            return Err(INVALID_RANGE);
        }
        self.copy(name.len() + "[::]".len());
        Ok(true)
    }

    /// Translates a class such as `\d` or `\p{Greek}`, if one is next. The result may stand inside another class.
    fn escaped_class(&mut self) -> Parsed<bool> {
        let [b'\\', letter, ..] = *self.rest.as_bytes() else { return Ok(false) };
        let members = match letter.to_ascii_lowercase() {
            b'd' => Some("0-9"),
            b's' => Some(r"\t\n\f\r "),
            b'w' => Some("0-9A-Za-z_"),
            b'p' => None,
            _ => return Ok(false),
        };
        self.rest = &self.rest[2..];
        let members = members.map_or_else(|| self.unicode_class(), |members| Ok(members.to_owned()))?;
        self.out.extend([if letter.is_ascii_uppercase() { "[^" } else { "[" }, &members, "]"]);
        Ok(true)
    }

    /// Translates what follows `\p`.
    fn unicode_class(&mut self) -> Parsed<String> {
        let name = if self.eat("{") { self.take_until("}") } else { self.take(1) }.ok_or(INVALID_RANGE)?;
        Ok(name.strip_prefix('^').map_or_else(|| format!(r"\p{{{name}}}"), |name| format!(r"\P{{{name}}}")))
    }

    /// Reads a plain or an escaped character.
    fn literal(&mut self) -> Parsed<char> {
        // Only within a class is a character read without knowing that there is one.
        let character = self.next_char().ok_or("missing closing ]")?;
        if character != '\\' {
            return Ok(character);
        }
        let is_octal = |byte: &u8| (b'0'..=b'7').contains(byte);
        let digits = self.rest.bytes().take(3).take_while(is_octal).count();
        // A single digit other than 0 would be a backreference.
        if digits > 1 || self.rest.starts_with('0') {
            return char_from_digits(self.take(digits), 8);
        }
        match self.next_char().ok_or("trailing backslash at end of expression")? {
            'a' => Ok('\x07'),
            'f' => Ok('\x0c'),
            'n' => Ok('\n'),
            'r' => Ok('\r'),
            't' => Ok('\t'),
            'v' => Ok('\x0b'),
            'x' => char_from_digits(if self.eat("{") { self.take_until("}") } else { self.take(2) }, 16),
            other if other.is_ascii() && !other.is_ascii_alphanumeric() => Ok(other),
            _ => Err(INVALID_ESCAPE),
        }
    }

    fn push_literal(&mut self, character: char) {
        if r"\.+*?()|[]{}^$&-~".contains(character) {
            self.out.push('\\');
        }
        // A bare colon could make a class look like `[:alpha:]`.
        if character == ':' { self.out.push_str(r"\x3a") } else { self.out.push(character) }
    }

    fn next_char(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    fn eat(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn take(&mut self, len: usize) -> Option<&'a str> {
        let taken;
        (taken, self.rest) = self.rest.split_at_checked(len)?;
        Some(taken)
    }

    /// Returns the text before `end`, and skips both.
    fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let taken;
        (taken, self.rest) = self.rest.split_once(end)?;
        Some(taken)
    }

    fn copy(&mut self, len: usize) {
        let taken = self.take(len);
        self.out.extend(taken);
    }
}

/// Returns the length of the `{n}`, `{n,}` or `{n,m}` at the start of `text`.
fn counted_repetition_len(text: &str) -> Parsed<Option<usize>> {
    let Some(rest) = text.strip_prefix('{') else { return Ok(None) };
    let behind = rest.trim_start_matches(|character: char| character == ',' || character.is_ascii_digit());
    let counts = &rest[..rest.len() - behind.len()];
    let (min, max) = counts.split_once(',').unwrap_or((counts, counts));
    let bounds = [min, if max.is_empty() { min } else { max }];
    let is_number =
        |digits: &&str| *digits == "0" || !(digits.is_empty() || digits.starts_with('0') || digits.contains(','));
    if !behind.starts_with('}') || !bounds.iter().all(is_number) {
        return Ok(None);
    }
    match bounds.map(str::parse::<u32>) {
        [Ok(min), Ok(max)] if min <= max && max <= REPEAT_MAX => Ok(Some(counts.len() + 2)),
        _ => Err("invalid repeat count"),
    }
}

fn char_from_digits(digits: Option<&str>, radix: u32) -> Parsed<char> {
    let code =
        digits.filter(|digits| !digits.starts_with('+')).and_then(|digits| u32::from_str_radix(digits, radix).ok());
    code.and_then(char::from_u32).ok_or(INVALID_ESCAPE)
}
