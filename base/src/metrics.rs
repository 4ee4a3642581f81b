//! Metric declarations. The [`metrics!`](crate::metrics!) macro declares each metric once, with its type and HELP text.
//!
//! Hot paths update plain cells. A scrape copies the cells into [`Family`] values, which `net` encodes.

mod histogram;

pub use histogram::{LatencyHistogram, LongLatencyHistogram, SizeHistogram};

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases.
    Counter,
    /// A current level.
    Gauge,
    /// A distribution of observations.
    Histogram,
}

/// The value of one sample.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// The value of a counter or a gauge.
    Integer(u64),
    /// The value of a counter or a gauge that has a fraction.
    Float(f64),
    /// Each bucket's upper bound and cumulative count, then the number and the sum of all observations.
    Histogram(Vec<(f64, u64)>, u64, f64),
}

/// The samples of one metric, each with its label values.
#[derive(Clone, Debug, Default)]
pub struct Samples(pub Vec<(Vec<String>, Value)>);

impl Samples {
    /// Returns one sample per item of label values and integer.
    pub fn labelled<L: ToString, const N: usize>(items: impl IntoIterator<Item = ([L; N], u64)>) -> Samples {
        Samples::of(items.into_iter().map(|(labels, value)| (labels, Value::Integer(value))))
    }

    /// Returns one sample per item of label values and value.
    pub fn of<L: ToString, const N: usize>(items: impl IntoIterator<Item = ([L; N], Value)>) -> Samples {
        let sample = |(labels, value): ([L; N], Value)| (labels.iter().map(L::to_string).collect(), value);
        Samples(items.into_iter().map(sample).collect())
    }
}

impl From<u64> for Samples {
    fn from(value: u64) -> Samples {
        Value::Integer(value).into()
    }
}

/// An unknown value has no sample.
impl From<Option<u64>> for Samples {
    fn from(value: Option<u64>) -> Samples {
        value.map(Samples::from).unwrap_or_default()
    }
}

impl From<Value> for Samples {
    fn from(value: Value) -> Samples {
        Samples(vec![(Vec::new(), value)])
    }
}

/// A metric's declaration and samples.
#[derive(Clone, Debug)]
pub struct Family {
    /// The full name.
    pub name: String,
    /// The type.
    pub kind: Kind,
    /// The HELP text.
    pub help: &'static str,
    /// The label names, in the order of each sample's label values.
    pub labels: Vec<&'static str>,
    /// The samples.
    pub samples: Samples,
}

/// One metric of a table: its name without the prefix, its type, its HELP text, its own labels, and the function that
/// reads it.
pub type Row<T> = (&'static str, Kind, &'static str, &'static [&'static str], fn(&T) -> Samples);

/// Metrics that are read from a `T`: a name prefix, the labels that all rows share, and the rows.
pub struct Table<T: 'static>(pub &'static str, pub &'static [&'static str], pub &'static [Row<T>]);

impl<T> Table<T> {
    /// Returns the same rows with another prefix and other shared labels.
    pub const fn with(self, prefix: &'static str, labels: &'static [&'static str]) -> Table<T> {
        Table(prefix, labels, self.2)
    }

    /// Returns the declarations, without samples.
    pub fn describe(&self) -> Vec<Family> {
        let family = |&(name, kind, help, labels, _): &Row<T>| {
            let (name, labels) = ([self.0, name].concat(), [self.1, labels].concat());
            Family { name, kind, help, labels, samples: Samples::default() }
        };
        self.2.iter().map(family).collect()
    }

    /// Reads every metric from `source`. `shared` holds the values of the shared labels.
    pub fn read(&self, source: &T, shared: &[&str]) -> Vec<Family> {
        assert_eq!(shared.len(), self.1.len(), "each shared label has a value");
        let mut families = self.describe();
        for (family, (.., read)) in families.iter_mut().zip(self.2) {
            family.samples = read(source);
            for (labels, _) in &mut family.samples.0 {
                labels.splice(..0, shared.iter().map(ToString::to_string));
            }
        }
        families
    }
}

/// Adds to a counter or gauge.
#[inline]
pub fn add(cell: &std::cell::Cell<u64>, amount: u64) {
    cell.set(cell.get().wrapping_add(amount));
}

/// Declares metrics, after a name prefix and the labels that they share. The HELP texts are also the fields' docs.
///
/// - `struct Name("prefix_", ["label"]) { Counter field "Help."; }` defines a struct of `Cell<u64>` and its
///   `Name::TABLE`. `field as name` exports another name. `field["label": ITEMS, to_label]` is an array with one cell
///   per item. A final `..field: Type` is not exported.
/// - `const NAME("prefix_", ["label"]) = |source: Type| { Gauge name["own label"] "Help." = value; }` defines a
///   [`Table`] of computed values. A value is a `u64`, a [`Value`] or, with own labels, [`Samples`].
#[macro_export]
macro_rules! metrics {
    ($(#[$meta:meta])* $vis:vis struct $name:ident($prefix:literal, $shared:expr) {
        $($kind:ident $field:ident $(as $export:ident)? $([$label:literal: $items:expr, $to_label:expr])?
            $help:literal;)*
        $(..$other:ident: $other_type:ty)?
    }) => {
        $(#[$meta])*
        #[derive(Debug, Default)]
        $vis struct $name {
            $(#[doc = $help] $vis $field: $crate::metrics!(@type $($items)?),)*
            $($other: $other_type)?
        }

        impl $name {
            /// The declarations of these metrics.
            $vis const TABLE: $crate::metrics::Table<$name> = $crate::metrics::Table($prefix, &$shared, &[$((
                $crate::metrics!(@name $($export)? $field), $crate::metrics::Kind::$kind, $help, &[$($label)?],
                |cells| $crate::metrics!(@read cells.$field $(, $items, $to_label)?),
            )),*]);
        }
    };
    ($(#[$meta:meta])* $vis:vis const $name:ident($prefix:literal, $shared:expr) = |$source:tt: $type:ty| {
        $($kind:ident $metric:ident $([$($label:literal),+])? $help:literal = $value:expr;)*
    }) => {
        $(#[$meta])*
        $vis const $name: $crate::metrics::Table<$type> = $crate::metrics::Table($prefix, &$shared, &[$((
            stringify!($metric), $crate::metrics::Kind::$kind, $help, &[$($($label),+)?],
            |$source| $crate::metrics::Samples::from($value),
        )),*]);
    };
    (@name $name:ident $($field:ident)?) => { stringify!($name) };
    (@type) => { std::cell::Cell<u64> };
    (@type $items:expr) => { [std::cell::Cell<u64>; $items.len()] };
    (@read $cell:expr) => { $cell.get().into() };
    (@read $cells:expr, $items:expr, $to_label:expr) => {
        $crate::metrics::Samples::labelled($items.map($to_label).iter().zip(&$cells).map(|(l, c)| ([l], c.get())))
    };
}
