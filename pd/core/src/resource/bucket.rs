//! The token bucket of one resource group, shared by its clients.
//!
//! Tokens that no client has used accumulate in the bucket as *saved* tokens. A request is served from these first. The
//! rest is lent, up to one period of the client's share of the fill rate. The response names a *trickle time*, over
//! which the client must spread the tokens. A client's share of the refill repays its debt. Once the debt is repaid,
//! that share adds to the saved tokens.
//!
//! Shares are max-min fair: a client that wants less than an equal share gets what it wants, and the others divide
//! the rest equally.

use super::bounded;
use base::Instant;
use proto::resource_manager::TokenLimitSettings;
use std::collections::BTreeMap;
use std::time::Duration;

/// PD's fill rate for a group that sets none.
const DEFAULT_FILL_RATE: f64 = 10_000.0;
/// Bounds of the period that a client may ask for. Stock clients ask for 5 s.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(60);
const TRICKLE_SECONDS_MAX: f64 = 3600.0;
/// A client without debt loses its share after this many periods without a request.
const IDLE_PERIODS: u32 = 2;
/// Clients beyond this number share one account.
const CLIENTS_MAX: usize = 1024;
/// A client's demand is taken as this multiple of its request. A throttled client asks for little more than it got last
/// time, so its share could not grow otherwise.
const DEMAND_HEADROOM: f64 = 1.25;
/// The fraction of an equal share that a client keeps however little it wants.
const SHARE_MIN: f64 = 0.1;

/// The limit of a group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limit {
    /// Tokens per second; positive.
    fill_rate: f64,
    /// The most tokens that can be saved; `None` if the group is not throttled.
    capacity: Option<f64>,
}

impl From<TokenLimitSettings> for Limit {
    /// A negative burst limit turns throttling off, and 0 lets tokens accumulate without a bound.
    fn from(settings: TokenLimitSettings) -> Limit {
        let fill_rate = if settings.fill_rate == 0 { DEFAULT_FILL_RATE } else { settings.fill_rate as f64 };
        let capacity = match settings.burst_limit {
            ..0 => None,
            0 => Some(f64::INFINITY),
            limit => Some(limit as f64),
        };
        Limit { fill_rate, capacity }
    }
}

/// The response to a request for tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Grant {
    /// At most the requested number.
    pub tokens: f64,
    /// The time over which the client releases these tokens and what is left of its last grant; zero for at once.
    pub trickle: Duration,
}

/// A client's account.
#[derive(Debug, Default)]
struct Client {
    /// The tokens per second that it wants.
    demand: f64,
    /// Its part of the fill rate, in tokens per second.
    share: f64,
    debt: f64,
    /// When the account expires, unless the client sends another request or has a debt.
    idle_at: Instant,
}

/// The tokens of one group.
#[derive(Debug)]
pub struct Bucket {
    limit: Limit,
    saved_tokens: f64,
    refilled_at: Instant,
    clients: BTreeMap<u64, Client>,
}

impl Bucket {
    /// Creates a bucket that holds one second's tokens, or its capacity if that is less.
    pub fn new(limit: Limit, now: Instant) -> Bucket {
        let saved_tokens = limit.fill_rate.min(limit.capacity.unwrap_or(0.0));
        Bucket { limit, saved_tokens, refilled_at: now, clients: BTreeMap::new() }
    }

    /// Applies a limit. A change cancels the debts, which could take very long to repay at a lower rate.
    pub fn set_limit(&mut self, limit: Limit, now: Instant) {
        if limit != self.limit {
            *self = Bucket::new(limit, now);
        }
    }

    /// Adds tokens, or removes them if `tokens` is negative.
    pub fn deposit(&mut self, tokens: f64) {
        let change = bounded(tokens) - bounded(-tokens);
        self.saved_tokens = (self.saved_tokens + change).clamp(0.0, self.limit.capacity.unwrap_or(0.0));
    }

    /// Returns the saved tokens less the debts.
    pub fn balance(&mut self, now: Instant) -> f64 {
        self.refill(now);
        self.saved_tokens - self.clients.values().map(|client| client.debt).sum::<f64>()
    }

    /// Serves a client that wants `wanted` tokens for the next `period`.
    ///
    /// Cost: sorts the group's clients.
    pub fn acquire(&mut self, now: Instant, client: u64, wanted: f64, period: Duration) -> Grant {
        let (wanted, period) = (bounded(wanted), period.clamp(PERIOD_MIN, PERIOD_MAX));
        if self.limit.capacity.is_none() {
            return Grant { tokens: wanted, trickle: Duration::ZERO };
        }
        self.refill(now);
        self.clients.retain(|_, client| client.debt > 0.0 || client.idle_at > now);
        let id = if self.clients.len() < CLIENTS_MAX || self.clients.contains_key(&client) { client } else { 0 };
        let client = self.clients.entry(id).or_default();
        client.demand = DEMAND_HEADROOM * wanted / period.as_secs_f64();
        client.idle_at = now + period * IDLE_PERIODS;
        self.divide_fill_rate();
        let taken = wanted.min(self.saved_tokens);
        self.saved_tokens -= taken;
        self.clients.entry(id).or_default().lend(wanted - taken, taken, period.as_secs_f64())
    }

    fn refill(&mut self, now: Instant) {
        let seconds = now.since(self.refilled_at).as_secs_f64();
        self.refilled_at = self.refilled_at.max(now);
        let mut unused = self.limit.fill_rate * seconds;
        for client in self.clients.values_mut() {
            let repaid = client.debt.min(client.share * seconds);
            client.debt -= repaid;
            unused -= repaid;
        }
        self.deposit(unused.max(0.0));
    }

    /// Sets the shares, which add up to the fill rate.
    fn divide_fill_rate(&mut self) {
        let mut clients: Vec<&mut Client> = self.clients.values_mut().collect();
        clients.sort_by(|left, right| left.demand.total_cmp(&right.demand));
        let count = clients.len();
        let floor = SHARE_MIN * self.limit.fill_rate / count as f64;
        let mut rest = self.limit.fill_rate;
        for (served, client) in clients.iter_mut().enumerate() {
            client.share = client.demand.max(floor).min(rest / (count - served) as f64);
            rest -= client.share;
        }
        clients.iter_mut().for_each(|client| client.share += rest / count as f64);
    }
}

impl Client {
    /// Lends up to `missing` tokens for `period` seconds. The grant also includes `taken`, the tokens that the caller
    /// took from the saved ones.
    fn lend(&mut self, missing: f64, taken: f64, period: f64) -> Grant {
        let loan = missing.min(self.share * period - self.debt).max(0.0);
        self.debt += loan;
        // A stock client refills at `tokens / trickle` until its next request, even after the trickle time has ended. A
        // very short trickle time would give it free tokens, so use at least half a period.
        let spread = ((taken + self.debt) / self.share).clamp(period / 2.0, period);
        let seconds = if self.debt > 0.0 { spread.max(self.debt / self.share) } else { 0.0 };
        Grant { tokens: taken + loan, trickle: Duration::from_secs_f64(seconds.min(TRICKLE_SECONDS_MAX)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::Prng;

    const PERIOD: Duration = Duration::from_secs(5);

    fn limit(fill_rate: u64, burst_limit: i64) -> Limit {
        TokenLimitSettings { fill_rate, burst_limit, max_tokens: 0.0 }.into()
    }

    fn at(seconds: u64) -> Instant {
        Instant(0) + Duration::from_secs(seconds)
    }

    fn grant(tokens: f64, seconds: u64) -> Grant {
        Grant { tokens, trickle: Duration::from_secs(seconds) }
    }

    #[test]
    fn saved_tokens_are_granted_at_once_and_loans_trickle() {
        let mut bucket = Bucket::new(limit(100, 100), at(0));
        assert_eq!(bucket.acquire(at(0), 1, 60.0, PERIOD), grant(60.0, 0));
        assert_eq!(bucket.acquire(at(0), 1, 1e6, PERIOD), grant(540.0, 5));
        assert_eq!(bucket.acquire(at(0), 1, 1e6, PERIOD), grant(0.0, 5));
        assert_eq!(bucket.acquire(at(4), 1, 1e6, PERIOD), grant(400.0, 5));
        assert_eq!(bucket.balance(at(4)), -500.0);
    }

    #[test]
    fn the_burst_limit_bounds_what_is_saved() {
        for (burst_limit, balance) in [(300, 300.0), (0, 100_100.0), (-1, 0.0)] {
            assert_eq!(Bucket::new(limit(100, burst_limit), at(0)).balance(at(1000)), balance, "{burst_limit}");
        }
        assert_eq!(Bucket::new(limit(100, -1), at(0)).acquire(at(0), 1, 1e9, PERIOD), grant(1e9, 0));
    }

    #[test]
    fn a_new_limit_cancels_debts() {
        let mut bucket = Bucket::new(limit(1_000_000, 1_000_000), at(0));
        bucket.acquire(at(0), 1, 1e9, PERIOD);
        bucket.set_limit(limit(10, 10), at(0));
        assert_eq!(bucket.acquire(at(0), 1, 1e9, PERIOD), grant(60.0, 5));
    }

    /// Lets clients ask for these rates every period. Returns the rates that they get once the shares have settled.
    fn rates(bucket: &mut Bucket, from: u64, demands: &[f64]) -> Vec<f64> {
        let mut rates = vec![0.0; demands.len()];
        for round in 0..110 {
            for (client, demand) in demands.iter().enumerate() {
                let granted = bucket.acquire(at(from + round * 5), client as u64, demand * 5.0, PERIOD);
                rates[client] += if round < 10 { 0.0 } else { granted.tokens / 500.0 };
            }
        }
        rates.into_iter().map(f64::round).collect()
    }

    #[test]
    fn shares_are_fair_and_those_of_idle_clients_are_reused() {
        let mut bucket = Bucket::new(limit(900, 900), at(0));
        assert_eq!(rates(&mut bucket, 0, &[1e6, 1e3, 1e9]), [300.0; 3]);
        let mixed = rates(&mut bucket, 550, &[1e6, 80.0, 1e6]);
        assert!(mixed[1] == 80.0 && mixed[0] >= 400.0 && mixed[2] >= 400.0, "{mixed:?}");
        assert_eq!(rates(&mut bucket, 1100, &[1e6]), [900.0]);
    }

    #[test]
    fn random_requests_never_get_more_than_the_rate_allows() {
        for seed in 0..20 {
            let mut prng = Prng::new(seed);
            let (mut bucket, mut now, mut total) = (Bucket::new(limit(1000, 2000), at(0)), at(0), 0.0);
            for _ in 0..500 {
                now = now + Duration::from_millis(prng.range(0, 2000));
                let wanted = [0.0, 10.0, 3000.0, 1e30, f64::NAN, -5.0][prng.range(0, 6) as usize];
                let granted = bucket.acquire(now, prng.range(0, 5), wanted, PERIOD);
                assert!((0.0..=bounded(wanted) + 1e-6).contains(&granted.tokens), "seed {seed}: {granted:?}");
                total += granted.tokens;
                let debts: f64 = bucket.clients.values().map(|client| client.debt).sum();
                assert!(total - debts <= 1000.001 + 1000.0 * now.since(at(0)).as_secs_f64(), "seed {seed}");
                assert!(bucket.clients.values().all(|client| client.debt <= 5000.001), "seed {seed}");
            }
        }
    }

    #[test]
    fn the_number_of_accounts_is_bounded() {
        let mut bucket = Bucket::new(limit(1, 1), at(0));
        for client in 1..CLIENTS_MAX as u64 + 10 {
            bucket.acquire(at(0), client, 1.0, Duration::MAX);
        }
        assert_eq!(bucket.clients.len(), CLIENTS_MAX + 1);
    }
}
