//! Comparison, containment and grouping of JSON values.

use std::cmp::Ordering;

use super::binary::tag;
use super::{JsonRef, Node};

/// The distance below which SQL's operators take an integer and a double to be equal.
const TOLERANCE: f64 = 1e-8;

/// Compares an integer with a double.
type MixedOrder = fn(i128, f64) -> Ordering;

impl JsonRef<'_> {
    /// Orders values for sorting. The order is total.
    pub fn compare(self, other: JsonRef<'_>) -> Ordering {
        compare(self, other, |int, double| compare_doubles(int as f64, double).then(int.cmp(&(double as i128))))
    }

    /// Compares values as SQL's operators do: an integer equals a double that is close to it. This is not transitive.
    pub fn compare_with_tolerance(self, other: JsonRef<'_>) -> Ordering {
        compare(self, other, |int, double| {
            if (int as f64 - double).abs() < TOLERANCE { Ordering::Equal } else { compare_doubles(int as f64, double) }
        })
    }

    /// Returns whether the value is true as a condition, which means that it is not the number 0.
    pub fn is_true(self) -> bool {
        self.compare_with_tolerance(JsonRef { tag: tag::INT, body: &[0; 8] }).is_ne()
    }

    /// Returns the result of JSON_CONTAINS.
    pub fn contains(self, candidate: JsonRef<'_>) -> bool {
        match (self.node(), candidate.node()) {
            (Node::Object(object), Node::Object(wanted)) => {
                wanted.members().all(|(key, wanted)| object.get(key).is_some_and(|value| value.contains(wanted)))
            }
            (Node::Array(_), Node::Array(wanted)) => wanted.values().all(|wanted| self.contains(wanted)),
            (Node::Array(array), _) => array.values().any(|element| element.contains(candidate)),
            _ => self.compare_with_tolerance(candidate).is_eq(),
        }
    }

    /// Appends self-delimiting bytes that are equal exactly for values of one GROUP BY group.
    pub fn write_group_key(self, out: &mut Vec<u8>) {
        let node = self.node();
        if let Some(int) = integer(node).filter(|int| *int as f64 as i128 == *int) {
            return JsonRef { tag: tag::DOUBLE, body: &(int as f64).to_le_bytes() }.encode(out);
        }
        let Some(container) = self.container() else { return self.encode(out) };
        out.push(self.tag);
        out.extend((container.count() as u32).to_le_bytes());
        if self.is_object() {
            for (key, _) in container.members() {
                out.extend((key.len() as u16).to_le_bytes());
                out.extend_from_slice(key);
            }
        }
        container.values().for_each(|value| value.write_group_key(out));
    }
}

fn compare(left: JsonRef<'_>, right: JsonRef<'_>, mixed: MixedOrder) -> Ordering {
    let (left, right) = (left.node(), right.node());
    left.kind().cmp(&right.kind()).then_with(|| match (left, right) {
        (Node::Bool(a), Node::Bool(b)) => a.cmp(&b),
        (Node::String(a), Node::String(b)) | (Node::Opaque(_, a), Node::Opaque(_, b)) => a.cmp(b),
        (Node::Time(a), Node::Time(b)) => a.cmp(&b),
        (Node::Duration(a), Node::Duration(b)) => a.cmp(&b),
        (Node::Array(a), Node::Array(b)) => {
            first_difference(a.values().zip(b.values()).map(|(a, b)| compare(a, b, mixed)))
                .then(a.count().cmp(&b.count()))
        }
        (Node::Object(a), Node::Object(b)) => a.count().cmp(&b.count()).then_with(|| {
            let pairs = a.members().zip(b.members());
            first_difference(pairs.map(|(a, b)| a.0.cmp(b.0).then_with(|| compare(a.1, b.1, mixed))))
        }),
        _ => compare_numbers(left, right, mixed),
    })
}

fn first_difference(mut orderings: impl Iterator<Item = Ordering>) -> Ordering {
    orderings.find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
}

/// Two nulls also arrive here, and are equal.
fn compare_numbers(left: Node<'_>, right: Node<'_>, mixed: MixedOrder) -> Ordering {
    match (left, integer(left), right, integer(right)) {
        (Node::Double(a), _, Node::Double(b), _) => compare_doubles(a, b),
        (_, Some(a), Node::Double(b), _) => mixed(a, b),
        (Node::Double(a), _, _, Some(b)) => mixed(b, a).reverse(),
        (_, a, _, b) => a.cmp(&b),
    }
}

fn compare_doubles(left: f64, right: f64) -> Ordering {
    // Adding zero turns -0 into 0.
    (left + 0.0).total_cmp(&(right + 0.0))
}

fn integer(node: Node<'_>) -> Option<i128> {
    match node {
        Node::Int(value) => Some(value.into()),
        Node::Uint(value) => Some(value.into()),
        _ => None,
    }
}
