//! LIKE.

use super::memo::Memo;
use super::{Sig, Table};
use crate::Result;
use crate::column::Column;
use crate::expr::{Call, Expr};
use crate::types::collation::Pattern;
use crate::types::{EvalType, Str};

pub(super) const FUNCTIONS: Table = &[(Sig::LikeSig, like)];

/// The arguments are the text, the pattern and the escape character.
fn like(call: Call) -> Result<Expr> {
    let collation = call.field.collation;
    let memo = Memo::default();
    call.vectorized::<i64>(&[EvalType::String, EvalType::String, EvalType::Int], move |cx, args, input| {
        let (texts, patterns, escapes) = (args[0].eval(cx, input)?, args[1].eval(cx, input)?, args[2].eval(cx, input)?);
        let (text, pattern, escape) = (texts.reader::<Str>(), patterns.reader::<Str>(), escapes.reader::<i64>());
        let compiled = |row| {
            let (pattern, escape) = (pattern(row)?, escape(row)? as u8);
            Some(memo.get(pattern, escape, || Pattern::new(pattern, escape, collation)))
        };
        let rows = 0..input.len();
        let matches = if args[1..].iter().all(|arg| arg.as_constant().is_some()) {
            let pattern = compiled(0);
            rows.map(|row| Some(pattern.as_ref()?.matches(text(row)?, &cx.interrupt).into())).collect()
        } else {
            rows.map(|row| Some(compiled(row)?.matches(text(row)?, &cx.interrupt).into())).collect()
        };
        cx.interrupt.check()?;
        Ok(Column::Int(matches))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::column::Value;
    use crate::expr::Input;
    use crate::functions::testing::{call, context, field, int, null, show, string};
    use crate::types::{Collation, FieldType, SqlType};

    #[test]
    fn like_follows_its_own_collation() {
        // Collation ids: -46 `utf8mb4_bin`, -63 `binary`, -45 `utf8mb4_general_ci`, -224 `utf8mb4_unicode_ci`, -255
        // `utf8mb4_0900_ai_ci`, -87 `gbk_bin`, -28 `gbk_chinese_ci`. A positive id is of the old collation framework,
        // which compares code points.
        let cases = [
            (-46, "abc", "a%", "1"),
            (-46, "abc", "A%", "0"),
            (-46, "a ", "a", "0"),
            (-46, "a%", "a|%", "1"),
            (-46, "ab", "a|%", "0"),
            (-46, "a|", "a|", "1"),
            (-46, "aba", "ab%ba", "0"),
            (-46, "中", "_", "1"),
            (-63, "中", "_", "0"),
            (-63, "中", "___", "1"),
            (63, "中", "_", "1"),
            (45, "a", "A", "0"),
            (-45, "Ärger", "a%R", "1"),
            (-45, "😀", "😁", "1"),
            (-224, "😀", "😁", "0"),
            (-224, "ß", "ss", "0"),
            (-255, "É", "e", "1"),
            (-87, "😀", "?", "0"),
            (-28, "a中", "A_", "1"),
        ];
        for (id, text, pattern, expected) in cases {
            let result =
                FieldType { collation: Collation::from_id(id).expect("a collation"), ..field(SqlType::LongLong) };
            let args = [string(text), string(pattern), int(b'|'.into())];
            assert_eq!(call(Sig::LikeSig, result, &args), expected, "{text} LIKE {pattern} in {id}");
        }
    }

    #[test]
    fn any_null_gives_null() {
        for position in 0..3 {
            let mut args = [string("a"), string("%"), int(92)];
            args[position] = null();
            assert_eq!(call(Sig::LikeSig, field(SqlType::LongLong), &args), "NULL");
        }
    }

    #[test]
    fn the_pattern_may_change_with_each_row() {
        let mut patterns = Column::new(EvalType::String, 4);
        ["a%", "a%", "b%", "_b"].iter().for_each(|pattern| patterns.push(Value::String(pattern.as_bytes())));
        let constant = |(field, value)| Expr::constant(value, field);
        let args = vec![constant(string("ab")), Expr::column(0, field(SqlType::VarChar)), constant(int(92))];
        let expr = like(Call::new(field(SqlType::LongLong), args)).expect("a valid call");
        let columns = [Some(patterns)];
        let results = expr.eval(&mut context(), Input::new(&columns, 4)).expect("results");
        assert_eq!([0, 1, 2, 3].map(|row| show(results.value(row), expr.field())), ["1", "1", "0", "1"]);
    }
}
