use base::Prng;

use super::*;
use crate::functions::testing::context;

fn zone(name: &str) -> TimeZone {
    TimeZone::from_request(name, 0).expect("a zone")
}

fn parse(text: &str) -> Time {
    Time::parse(&mut context(), text.as_bytes(), TimeKind::DateTime, Time::fsp_of_text(text.as_bytes()))
        .expect("a time")
}

fn packed(text: &str) -> u64 {
    parse(text).to_packed(&TimeZone::utc()).expect("a DATETIME")
}

#[test]
fn a_stored_timestamp_becomes_the_bits_of_a_chunk() {
    let zone = TimeZone::from_request("", 3600).expect("an offset");
    let time = Time::from_packed(0x19b2_4421_050a_5870, TimeKind::Timestamp, 3, &zone).expect("a time");
    assert_eq!(time.to_string(), "2024-01-02 03:04:05.678");
    assert_eq!(time.to_bits(), 0x1fa0_4431_05a5_8707);
    assert_eq!(time.to_packed(&zone), Ok(0x19b2_4421_050a_5870));
    assert_eq!(Time::from_packed(0, TimeKind::Timestamp, 0, &zone).map(Time::is_zero), Ok(true));
}

#[test]
fn timestamps_follow_daylight_saving_time() {
    // The last column is the instant that the local time is packed as, which differs in a repeated hour.
    for (name, utc, local, repacked) in [
        ("Europe/Berlin", "2024-03-31 00:59:59", "2024-03-31 01:59:59", "2024-03-31 00:59:59"),
        ("Europe/Berlin", "2024-03-31 01:00:00", "2024-03-31 03:00:00", "2024-03-31 01:00:00"),
        ("Europe/Berlin", "2024-10-27 00:30:00", "2024-10-27 02:30:00", "2024-10-27 01:30:00"),
        ("America/New_York", "2024-11-03 06:30:00", "2024-11-03 01:30:00", "2024-11-03 05:30:00"),
        ("Asia/Shanghai", "1990-07-01 00:00:00", "1990-07-01 09:00:00", "1990-07-01 00:00:00"),
    ] {
        let time = Time::from_packed(packed(utc), TimeKind::Timestamp, 0, &zone(name)).expect("a time");
        assert_eq!((time.to_string().as_str(), time.to_packed(&zone(name))), (local, Ok(packed(repacked))));
    }
    let skipped = parse("2024-03-31 02:30:00").with_kind(TimeKind::Timestamp);
    assert!(skipped.to_packed(&zone("Europe/Berlin")).is_err());
}

#[test]
fn timestamps_have_32_bits_of_seconds() {
    for (text, is_valid) in [
        ("1970-01-01 00:00:00.999999", false),
        ("1970-01-01 00:00:01", true),
        ("2038-01-19 03:14:07.999999", true),
        ("2038-01-19 03:14:08", false),
    ] {
        assert_eq!(parse(text).convert(&context(), TimeKind::Timestamp).is_ok(), is_valid, "{text}");
    }
}

#[test]
fn unknown_zones_and_malformed_values_are_refused() {
    for (name, offset) in [("Mars/Olympus", 0), ("../../etc/passwd", 0), ("", 86_400), ("", i64::MIN)] {
        assert_eq!(TimeZone::from_request(name, offset).expect_err("no zone").code(), None);
    }
    assert!(TimeZone::from_tzif("Cut", b"TZif2").is_none());
    assert!(Time::from_packed(u64::MAX, TimeKind::Date, 0, &TimeZone::utc()).is_err());
    assert!(Time::from_bits(13 << 46).is_err());
    assert!(Duration::new(i64::MIN, 0).is_err());
}

#[test]
fn the_calendar_counts_every_day_once() {
    let mut days = 0;
    for (year, month) in (0..=2400).flat_map(|year| (1..=12).map(move |month| (year, month))) {
        for day in 1..=calendar::days_in_month(year, month) {
            assert_eq!(calendar::days_from_date(year, month, day), days);
            assert_eq!(calendar::date_from_days(days), (year.into(), month, day));
            days += 1;
        }
    }
}

#[test]
fn times_keep_their_value_and_order_in_every_form() {
    let (mut prng, utc) = (Prng::new(1), TimeZone::utc());
    let mut previous = (0, Time::zero(TimeKind::Date, 0));
    for _ in 0..5000 {
        let micros = prng.range(365_243, 3_652_424) as i64 * MICROS_PER_DAY + prng.below(MICROS_PER_DAY as u64) as i64;
        let time = Time::zero(TimeKind::DateTime, 6).with_micros(micros).expect("a time");
        assert_eq!(time.fields().to_micros(), Ok(micros));
        assert_eq!(parse(&time.to_string()), time);
        assert_eq!(parse(&time.to_decimal().to_string()), time);
        assert_eq!(Time::from_bits(time.to_bits()), Ok(time));
        assert_eq!(Time::from_packed(time.to_packed(&utc).expect("packed"), TimeKind::Timestamp, 0, &utc), Ok(time));
        assert_eq!(time.cmp(&previous.1), micros.cmp(&previous.0));
        previous = (micros, time);
    }
}

#[test]
fn durations_keep_their_value_as_text_and_as_numbers() {
    let (mut prng, cx) = (Prng::new(2), &mut context());
    for _ in 0..5000 {
        let micros = prng.below(2 * Duration::MICROS_MAX as u64) as i64 - Duration::MICROS_MAX;
        let duration = Duration::from_micros(micros, 6);
        for text in [duration.to_string(), duration.to_decimal().to_string()] {
            assert_eq!(Duration::parse_exact(cx, text.as_bytes(), 6), Ok(duration), "{text}");
        }
        assert_eq!(Duration::from_integer(duration.round(0).to_integer(), 0), Ok(duration.round(0)));
    }
}

#[test]
fn arbitrary_text_gives_a_valid_value_or_an_error() {
    let pieces: Vec<_> = b"0|1|12|59|2024|9999|240229|9223372036854775807|-|-|:|:|.| |T|Z|+|x|\xff|\xc2\xa0"
        .split(|byte| *byte == b'|')
        .collect();
    let (mut prng, cx) = (Prng::new(3), &mut context());
    cx.time_zone = zone("America/New_York");
    for _ in 0..50_000 {
        let text: Vec<u8> = (0..prng.below(16)).flat_map(|_| *prng.pick(&pieces).expect("a piece")).copied().collect();
        let fsp = prng.below(7) as u8;
        for time in
            [Time::parse(cx, &text, TimeKind::DateTime, fsp), Time::from_number_text(cx, &text, TimeKind::Date, fsp)]
        {
            match time {
                Ok(time) => assert_eq!(Time::from_bits(time.to_bits()), Ok(time)),
                Err(error) => assert_eq!(error.code(), Some(code::TRUNCATED_WRONG_VALUE)),
            }
        }
        let duration = Duration::parse(cx, &text, fsp).expect("a warning at most");
        assert!(duration.is_none_or(|duration| duration.nanos().abs() <= Duration::MICROS_MAX * 1000));
    }
}

#[test]
fn arbitrary_stored_times_can_be_converted() {
    let (mut prng, zone) = (Prng::new(4), zone("Asia/Shanghai"));
    for _ in 0..20_000 {
        let packed = prng.next_u64() & !0xf0_0000;
        let Ok(time) = Time::from_packed(packed, TimeKind::DateTime, 6, &zone) else { continue };
        assert_eq!(time.to_packed(&zone), Ok(packed));
        assert!(time.round(&zone, 0).ok().is_none_or(|rounded| rounded.fields().micro == 0));
        assert_eq!(time.to_duration().micro(), time.fields().micro);
        if let Ok(local) = Time::from_packed(packed, TimeKind::Timestamp, 6, &zone) {
            assert!(local > time, "{local} is not east of {time}");
        }
    }
}
