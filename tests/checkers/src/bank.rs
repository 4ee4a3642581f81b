//! The bank checker: transactions move money between accounts, and every snapshot must have the same total.

/// Balances of all accounts at one timestamp.
#[derive(Clone, Debug)]
pub struct Audit {
    /// The snapshot's timestamp.
    pub ts: u64,
    /// The balance of each account.
    pub balances: Vec<i64>,
}

/// Checks that the balances of every audit sum to `total`.
///
/// # Errors
/// The first audit with a different sum.
pub fn check(audits: &[Audit], total: i64) -> Result<(), String> {
    match audits.iter().find(|audit| audit.balances.iter().sum::<i64>() != total) {
        None => Ok(()),
        Some(Audit { ts, balances }) => {
            Err(format!("the accounts hold {} of {total} at {ts}: {balances:?}", balances.iter().sum::<i64>()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_a_transfer_is_found() {
        let audit = |balances: [i64; 3]| Audit { ts: 1, balances: balances.into() };
        assert_eq!(check(&[audit([100, 100, 100]), audit([50, 100, 150])], 300), Ok(()));
        assert!(check(&[audit([100, 100, 100]), audit([50, 100, 100])], 300).is_err());
    }
}
