//! The session settings that evaluation depends on, and the warnings that it produces.

use base::{Prng, UnixTime};

use crate::types::TimeZone;
use crate::{Error, Interrupt, Result, code};

/// The statement flags of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(pub u64);

impl Flags {
    /// Truncation is neither an error nor a warning.
    pub const IGNORE_TRUNCATE: Flags = Flags(1);
    /// Truncation is a warning.
    pub const TRUNCATE_AS_WARNING: Flags = Flags(1 << 1);
    /// The statement is an INSERT.
    pub const IN_INSERT: Flags = Flags(1 << 3);
    /// The statement is an UPDATE or a DELETE.
    pub const IN_UPDATE_OR_DELETE: Flags = Flags(1 << 4);
    /// Overflow in a conversion is a warning.
    pub const OVERFLOW_AS_WARNING: Flags = Flags(1 << 6);
    /// A date may have a zero month or day.
    pub const IGNORE_ZERO_IN_DATE: Flags = Flags(1 << 7);
    /// Division by zero is a warning.
    pub const DIVISION_BY_ZERO_AS_WARNING: Flags = Flags(1 << 8);
    /// The flags of a SELECT.
    pub const SELECT: Flags = Flags(1 << 1 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8);

    /// Returns whether any of `flags` is set.
    pub fn has(self, flags: Flags) -> bool {
        self.0 & flags.0 != 0
    }

    /// Returns whether the statement is a strict write under an `sql_mode` that relaxes the checks of dates. Other
    /// statements have `IGNORE_ZERO_IN_DATE` under every mode, so that it tells nothing about theirs.
    pub(crate) fn allow_zero_dates(self) -> bool {
        self.has(Flags::IGNORE_ZERO_IN_DATE)
            && !self.has(Flags::TRUNCATE_AS_WARNING)
            && !self.has(Flags::IGNORE_TRUNCATE)
    }
}

/// The settings and warnings of one request.
#[derive(Debug)]
pub struct EvalContext {
    /// The statement flags.
    pub flags: Flags,
    /// The session's time zone. TIMESTAMP values are in this zone during evaluation.
    pub time_zone: TimeZone,
    /// The digits that a decimal division adds to the dividend's scale.
    pub div_precision_increment: u8,
    /// The longest string that a function may return.
    pub max_allowed_packet: usize,
    /// The time at which the request arrived.
    pub now: UnixTime,
    /// The source of UUIDs and samples.
    pub prng: Prng,
    /// The number of warnings that are kept. All are counted.
    pub warnings_max: usize,
    /// The signature numbers of the scalar functions in the plan.
    pub(crate) signatures: Vec<i32>,
    /// The memory of the operands that the current executor holds for the current batch.
    pub(crate) held_bytes: usize,
    pub(crate) interrupt: Interrupt,
    warnings: Vec<Error>,
    warning_count: u64,
}

impl EvalContext {
    /// Returns the context of a SELECT in UTC with TiDB's default settings.
    pub fn new(now: UnixTime, seed: u64) -> EvalContext {
        EvalContext {
            flags: Flags::SELECT,
            time_zone: TimeZone::utc(),
            div_precision_increment: 4,
            max_allowed_packet: 64 << 20,
            now,
            prng: Prng::new(seed),
            warnings_max: 64,
            signatures: Vec::new(),
            held_bytes: 0,
            interrupt: Interrupt::default(),
            warnings: Vec::new(),
            warning_count: 0,
        }
    }

    /// Adds to the memory held for the current batch, and checks its limit.
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<()> {
        self.held_bytes = self.held_bytes.saturating_add(bytes);
        check_size(self.held_bytes)
    }

    /// Records a warning.
    pub fn warn(&mut self, warning: Error) {
        self.warning_count += 1;
        if self.warnings.len() < self.warnings_max {
            self.warnings.push(warning);
        }
    }

    /// Ignores a truncation, records it as a warning or returns it, according to the flags.
    pub fn handle_truncate(&mut self, error: Error) -> Result<()> {
        if self.flags.has(Flags::IGNORE_TRUNCATE) {
            return Ok(());
        }
        self.warn_if(Flags::TRUNCATE_AS_WARNING, error)
    }

    /// Records an overflow in a conversion as a warning or returns it, according to the flags.
    pub fn handle_overflow(&mut self, error: Error) -> Result<()> {
        self.warn_if(Flags::OVERFLOW_AS_WARNING, error)
    }

    /// Records a division by zero as a warning or returns it, according to the flags. The function then returns NULL.
    pub fn handle_division_by_zero(&mut self) -> Result<()> {
        self.warn_if(Flags::DIVISION_BY_ZERO_AS_WARNING, Error::sql(code::DIVISION_BY_ZERO, "Division by 0"))
    }

    fn warn_if(&mut self, flag: Flags, error: Error) -> Result<()> {
        if !self.flags.has(flag) {
            return Err(error);
        }
        self.warn(error);
        Ok(())
    }

    /// Returns the kept warnings, which are the first `warnings_max`.
    pub fn warnings(&self) -> &[Error] {
        &self.warnings
    }

    /// Returns the number of all warnings.
    pub fn warning_count(&self) -> u64 {
        self.warning_count
    }
}

/// The most data that one batch may have in a function's result, in a projection or in its encoded form.
pub(crate) const BYTES_MAX: usize = 256 << 20;

/// Checks the size of a batch's data while it grows.
#[inline]
pub(crate) fn check_size(bytes: usize) -> Result<()> {
    if bytes > BYTES_MAX {
        return Err(Error::sql(code::UNKNOWN, "the values computed for one batch of rows exceed 256 MiB"));
    }
    Ok(())
}
