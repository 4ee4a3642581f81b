//! Keeps an access token, and renews it after half of its life time or when a server refuses it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::header::HeaderValue;
use tokio::time::Instant;

use super::grant::Grant;
use super::http::Sharing;
use crate::{Error, Result};

const RECENT_MAX: usize = 8;

/// After a failed renewal, a token that is still valid serves for this long before the next attempt.
const RENEWAL_PAUSE: Duration = Duration::from_secs(30);

/// The tokens of the last credentials, oldest first. A restore opens its storage for each file.
static RECENT: Mutex<VecDeque<Arc<Tokens>>> = Mutex::new(VecDeque::new());

pub(crate) struct Tokens {
    grant: Grant,
    sharing: Sharing,
    cache: tokio::sync::Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// The last token, when it was requested, and how long it lasts.
    granted: Option<(HeaderValue, Instant, Duration)>,
    /// The last failure, and when it occurred.
    failed: Option<(Error, Instant)>,
}

impl Cache {
    /// Returns the token, unless this share of its life time has passed.
    fn younger_than(&self, share: f64) -> Option<HeaderValue> {
        let (token, at, lifetime) = self.granted.as_ref()?;
        (at.elapsed() < lifetime.mul_f64(share)).then(|| token.clone())
    }
}

impl Tokens {
    /// Makes no request.
    pub(crate) fn of(grant: Grant, sharing: Sharing) -> Arc<Tokens> {
        let new = Arc::new(Tokens { grant, sharing, cache: Default::default() });
        if sharing == Sharing::Alone {
            return new;
        }
        let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = recent.iter().find(|known| known.grant == new.grant) {
            return known.clone();
        }
        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back(new.clone());
        new
    }

    /// Returns a value for `Authorization`.
    pub(crate) async fn get(&self) -> Result<HeaderValue> {
        let asked_at = Instant::now();
        let cache = &mut *self.cache.lock().await;
        let has_just_failed = cache.failed.as_ref().is_some_and(|(_, at)| at.elapsed() < RENEWAL_PAUSE);
        if let Some(token) = cache.younger_than(if has_just_failed { 0.9 } else { 0.5 }) {
            return Ok(token);
        }
        // The calls that have waited for a failed attempt share it.
        if let Some((error, _)) = cache.failed.as_ref().filter(|(_, at)| asked_at < *at) {
            return Err(error.clone());
        }
        match self.grant.fetch(self.sharing).await {
            Ok((token, lifetime)) => {
                *cache = Cache { granted: Some((token.clone(), asked_at, lifetime)), failed: None };
                Ok(token)
            }
            Err(error) => {
                let error = error.context("cannot get an access token");
                cache.failed = Some((error.clone(), Instant::now()));
                cache.younger_than(0.9).ok_or(error)
            }
        }
    }

    /// Forgets a token that a server has refused.
    pub(crate) async fn forget(&self, refused: &HeaderValue) {
        self.cache.lock().await.granted.take_if(|(token, ..)| token == refused);
    }
}
