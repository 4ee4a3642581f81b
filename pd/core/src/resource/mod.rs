//! Resource control: the token buckets and the consumption of resource groups. The module does no I/O.
//!
//! Clients throttle themselves. Every few seconds each reports the request units (RU) that it has consumed and asks
//! for those of the next period. The settings of a group are in the replicated state. Its [`Bucket`] lasts for one
//! term, and its consumption is saved periodically.

mod bucket;

pub use bucket::{Bucket, Grant, Limit};

use proto::resource_manager::Consumption;

/// Adds a client's report to `total`. Negative and non-finite amounts count as 0.
pub fn add_consumption(total: &mut Consumption, report: &Consumption) {
    let fields = [
        (&mut total.r_r_u, report.r_r_u),
        (&mut total.w_r_u, report.w_r_u),
        (&mut total.read_bytes, report.read_bytes),
        (&mut total.write_bytes, report.write_bytes),
        (&mut total.total_cpu_time_ms, report.total_cpu_time_ms),
        (&mut total.sql_layer_cpu_time_ms, report.sql_layer_cpu_time_ms),
        (&mut total.kv_read_rpc_count, report.kv_read_rpc_count),
        (&mut total.kv_write_rpc_count, report.kv_write_rpc_count),
    ];
    for (sum, amount) in fields {
        *sum += bounded(amount);
    }
}

/// Limits an amount from a client to a range in which sums stay finite.
fn bounded(amount: f64) -> f64 {
    if amount.is_finite() { amount.clamp(0.0, 1e18) } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_amounts_do_not_spoil_the_totals() {
        let mut total = Consumption::default();
        for amount in [2.5, f64::NAN, -7.0, f64::INFINITY, 1.5] {
            add_consumption(&mut total, &Consumption { r_r_u: amount, write_bytes: 1.0, ..Consumption::default() });
        }
        assert_eq!(total, Consumption { r_r_u: 4.0, write_bytes: 5.0, ..Consumption::default() });
    }
}
