//! The keys that a grant in a keyspace covers.

use base::{KeyRange, keyspace};

/// Returns the raw and the transactional keys of an API V2 keyspace that start with `prefix`.
pub(crate) fn of_keyspace(id: u32, prefix: &[u8]) -> [KeyRange; 2] {
    let KeyRange { start, end } = KeyRange::of_prefix(prefix);
    b"rx".map(|mode| {
        let [first, next] = keyspace::prefixes(mode, id);
        let inside = |key: &[u8]| [&first, key].concat();
        // Clients may end an unbounded range at four bytes, also in the last keyspace.
        KeyRange::new(&inside(&start), &if end.is_empty() { next.to_vec() } else { inside(&end) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_end_where_their_keys_do() {
        assert_eq!(of_keyspace(0xFF, b"")[1], KeyRange::new(b"x\0\0\xff", b"x\0\x01\0"));
        assert_eq!(of_keyspace(0xFF_FFFF, b"\xff")[0].end, &b"s\0\0\0"[..]);
        assert_eq!(of_keyspace(1, b"a")[0], KeyRange::new(b"r\0\0\x01a", b"r\0\0\x01b"));
    }
}
