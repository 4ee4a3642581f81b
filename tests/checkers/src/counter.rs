//! The counter checker: no increment is lost or applied twice, and the value never decreases between snapshots.

/// The history of one counter.
#[derive(Clone, Debug, Default)]
pub struct Counter {
    /// The number of acknowledged increments.
    pub acknowledged: u64,
    /// The number of increments with an unknown outcome.
    pub undetermined: u64,
    /// The timestamp and value of each snapshot read.
    pub seen: Vec<(u64, u64)>,
    /// The final value.
    pub last: u64,
}

/// Checks one counter.
///
/// # Errors
/// A description of the violation.
pub fn check(counter: &Counter) -> Result<(), String> {
    let Counter { acknowledged, undetermined, last, .. } = counter;
    if last < acknowledged || *last > acknowledged + undetermined {
        return Err(format!("counter is {last}; increments: {acknowledged} acknowledged, {undetermined} undetermined"));
    }
    let mut seen = counter.seen.clone();
    seen.sort_unstable();
    match seen.windows(2).find(|pair| pair[0].1 > pair[1].1) {
        None => Ok(()),
        Some(pair) => Err(format!("counter fell: {} at {}, {} at {}", pair[0].1, pair[0].0, pair[1].1, pair[1].0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_duplicated_increments_are_found() {
        let counter = |last| Counter { acknowledged: 3, undetermined: 1, last, ..Counter::default() };
        assert!(check(&counter(2)).is_err());
        assert_eq!((check(&counter(3)), check(&counter(4))), (Ok(()), Ok(())));
        assert!(check(&counter(5)).is_err());
    }

    #[test]
    fn decreasing_value_is_found() {
        let counter =
            |seen: &[(u64, u64)]| Counter { acknowledged: 3, last: 3, seen: seen.to_vec(), ..Counter::default() };
        assert_eq!(check(&counter(&[(9, 3), (5, 1), (7, 1)])), Ok(()));
        assert!(check(&counter(&[(9, 1), (5, 2)])).is_err());
    }
}
