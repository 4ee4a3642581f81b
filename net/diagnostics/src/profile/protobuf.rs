//! Encodes a profile in the format of Google's pprof: gzip of the message `perftools.profiles.Profile`.
//!
//! The `pprof` crate's own encoder would add a second protobuf library and its code generator to the build.

use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;

use super::sampler;

const MAPPING_ID: u64 = 1;

/// The fields that Basalt sets. Every text is an index into `string_table`.
#[derive(Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    mapping: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(uint64, tag = "9")]
    time_nanos: u64,
    #[prost(uint64, tag = "10")]
    duration_nanos: u64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(uint64, tag = "12")]
    period: u64,
}

#[derive(Clone, Copy, Message)]
struct ValueType {
    #[prost(uint64, tag = "1")]
    name: u64,
    #[prost(uint64, tag = "2")]
    unit: u64,
}

#[derive(Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    value: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    label: Vec<Label>,
}

#[derive(Message)]
struct Label {
    #[prost(uint64, tag = "1")]
    key: u64,
    #[prost(uint64, tag = "2")]
    text: u64,
}

#[derive(Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "5")]
    filename: u64,
    /// Tells a reader that it does not need the binary.
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping_id: u64,
    #[prost(message, repeated, tag = "4")]
    line: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
    #[prost(uint64, tag = "3")]
    system_name: u64,
    #[prost(uint64, tag = "4")]
    filename: u64,
}

pub(super) fn encode(profile: &sampler::Profile) -> io::Result<Vec<u8>> {
    let (mut string_table, mut indexes) = (vec![String::new()], std::collections::BTreeMap::from([("", 0)]));
    let mut intern = |text| {
        *indexes.entry(text).or_insert_with(|| {
            string_table.push(text.to_owned());
            string_table.len() as u64 - 1
        })
    };
    let period = 1_000_000_000 / u64::from(profile.frequency);
    let cpu = ValueType { name: intern("cpu"), unit: intern("nanoseconds") };
    let mut message = Profile {
        sample_type: vec![ValueType { name: intern("samples"), unit: intern("count") }, cpu],
        mapping: vec![Mapping { id: MAPPING_ID, filename: intern("basalt"), has_functions: true }],
        time_nanos: profile.started.as_nanos() as u64,
        duration_nanos: profile.duration.as_nanos() as u64,
        period_type: Some(cpu),
        period,
        ..Profile::default()
    };
    // Each function is one location, because TiDB builds its tree from locations.
    for (id, function) in (1..).zip(&profile.functions) {
        let (name, system_name, filename) = (intern(&function.name), intern(&function.symbol), intern(&function.file));
        message.function.push(Function { id, name, system_name, filename });
        message.location.push(Location { id, mapping_id: MAPPING_ID, line: vec![Line { function_id: id }] });
    }
    for ((thread, stack), count) in &profile.samples {
        message.sample.push(Sample {
            location_id: stack.iter().map(|index| *index as u64 + 1).collect(),
            value: vec![*count, count * period],
            label: vec![Label { key: intern("thread"), text: intern(thread) }],
        });
    }
    message.string_table = string_table;
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&message.encode_to_vec())?;
    gzip.finish()
}
