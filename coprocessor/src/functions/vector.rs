//! Vector functions and casts. Distances are summed in single precision and in order, as in TiDB.

use super::cast::fit_unpadded;
use super::{Sig, Table};
use crate::expr::{Call, Expr};
use crate::types::{Str, Vector, VectorRef};
use crate::{Error, Result, code};

pub(super) const FUNCTIONS: Table = &[
    (Sig::VecDimsSig, |call| call.unary::<Vector, i64>(|_, vector| Ok(Some(vector.dimensions() as i64)))),
    (Sig::VecAsTextSig, |call| call.unary::<Vector, Str>(|_, vector| Ok(Some(vector.to_string().into_bytes())))),
    (Sig::VecL2NormSig, |call| call.unary::<Vector, f64>(|_, vector| Ok(nan_as_null(l2_norm(vector))))),
    (Sig::VecL1DistanceSig, |call| distance(call, |a, b| sum(a, b, |x, y| (x - y).abs()))),
    (Sig::VecL2DistanceSig, |call| distance(call, |a, b| sum(a, b, |x, y| (x - y) * (x - y)).sqrt())),
    (Sig::VecNegativeInnerProductSig, |call| distance(call, |a, b| -inner_product(a, b))),
    (Sig::VecCosineDistanceSig, |call| distance(call, cosine_distance)),
    (Sig::CastVectorFloat32AsString, cast_as_string),
    (Sig::CastVectorFloat32AsVectorFloat32, cast_as_vector),
];

fn distance(call: Call, metric: fn(VectorRef<'_>, VectorRef<'_>) -> f64) -> Result<Expr> {
    call.binary::<Vector, Vector, f64>(move |_, a, b| {
        if a.dimensions() != b.dimensions() {
            let message = format!("vectors have different dimensions: {} and {}", a.dimensions(), b.dimensions());
            return Err(Error::sql(code::UNKNOWN, message));
        }
        Ok(nan_as_null(metric(a, b)))
    })
}

fn nan_as_null(value: f64) -> Option<f64> {
    (!value.is_nan()).then_some(value)
}

fn sum(a: VectorRef<'_>, b: VectorRef<'_>, term: impl Fn(f32, f32) -> f32) -> f64 {
    a.elements().zip(b.elements()).fold(0.0, |sum, (x, y)| sum + term(x, y)).into()
}

fn inner_product(a: VectorRef<'_>, b: VectorRef<'_>) -> f64 {
    sum(a, b, |x, y| x * y)
}

fn cosine_distance(a: VectorRef<'_>, b: VectorRef<'_>) -> f64 {
    1.0 - (inner_product(a, b) / (inner_product(a, a) * inner_product(b, b)).sqrt()).clamp(-1.0, 1.0)
}

fn l2_norm(vector: VectorRef<'_>) -> f64 {
    vector.elements().map(f64::from).fold(0.0, |sum, x| sum + x * x).sqrt()
}

fn cast_as_string(call: Call) -> Result<Expr> {
    let field = call.field.clone();
    call.unary::<Vector, Str>(move |cx, vector| fit_unpadded(cx, vector.to_string(), &field))
}

fn cast_as_vector(call: Call) -> Result<Expr> {
    let expected = usize::try_from(call.field.flen).ok();
    call.unary::<Vector, Vector>(move |_, vector| match (vector.dimensions(), expected) {
        (actual, Some(expected)) if actual != expected => {
            Err(Error::sql(code::UNKNOWN, format!("vector has {actual} dimensions, does not fit VECTOR({expected})")))
        }
        _ => Ok(Some(vector.into())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::column::Value;
    use crate::functions::testing::{call, field};
    use crate::types::{FieldType, SqlType};

    fn encode(elements: &[f32]) -> Vec<u8> {
        (elements.len() as u32).to_le_bytes().into_iter().chain(elements.iter().flat_map(|x| x.to_le_bytes())).collect()
    }

    #[test]
    fn functions_match_tidb() {
        let (a, b): (&[f32], &[f32]) = (&[1.0, 2.0, 3.0], &[4.0, -5.0, 0.1]);
        let cases: [(Sig, i32, &[&[f32]], &str); 15] = [
            (Sig::VecDimsSig, -1, &[a], "3"),
            (Sig::VecAsTextSig, -1, &[b], "[4,-5,0.1]"),
            (Sig::VecL2NormSig, -1, &[b], "6.403905058657414"),
            (Sig::VecL1DistanceSig, -1, &[a, b], "12.899999618530273"),
            (Sig::VecL2DistanceSig, -1, &[a, b], "8.149233317442162"),
            (Sig::VecL2DistanceSig, -1, &[a, &[]], "error 1105"),
            (Sig::VecNegativeInnerProductSig, -1, &[a, b], "5.699999809265137"),
            (Sig::VecCosineDistanceSig, -1, &[a, b], "1.2378843916565665"),
            (Sig::VecCosineDistanceSig, -1, &[a, &[0.0; 3]], "NULL"),
            (Sig::CastVectorFloat32AsString, 20, &[a], "[1,2,3]"),
            (Sig::CastVectorFloat32AsVectorFloat32, 3, &[a], "[1,2,3]"),
            (Sig::CastVectorFloat32AsVectorFloat32, 2, &[a], "error 1105"),
            (Sig::LtVectorFloat32, -1, &[&[1.0, 2.0], a], "1"),
            (Sig::GtVectorFloat32, -1, &[&[1.5], a], "1"),
            (Sig::EqVectorFloat32, -1, &[&[0.0], &[-0.0]], "1"),
        ];
        for (sig, flen, vectors, expected) in cases {
            let encoded: Vec<_> = vectors.iter().map(|elements| encode(elements)).collect();
            let decode = |mut bytes| Value::Vector(VectorRef::decode(&mut bytes).expect("a vector"));
            let args: Vec<_> = encoded.iter().map(|bytes| (field(SqlType::Vector), decode(&bytes[..]))).collect();
            assert_eq!(call(sig, FieldType { flen, ..field(SqlType::String) }, &args), expected, "{sig:?}");
        }
    }

    #[test]
    fn truncated_vectors_are_refused() {
        let bytes = encode(&[1.0, 2.0]);
        assert!((0..bytes.len()).all(|len| VectorRef::decode(&mut &bytes[..len]).is_err()));
        assert!(VectorRef::decode(&mut &[0xff; 12][..]).is_err());
    }
}
