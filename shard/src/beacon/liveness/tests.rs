use super::*;

const DELAY: Duration = Duration::from_millis(30);
const FIRST: StoreId = StoreId(1);
const SECOND: StoreId = StoreId(2);

/// Two stores. The tests check what the first knows about the two shards of the second.
struct Pair {
    first: Liveness,
    second: Liveness,
    now: Instant,
}

fn node(incarnation: u64, other: StoreId) -> Liveness {
    let node = Liveness::default();
    node.lock().incarnation = incarnation;
    node.add_store(other);
    node
}

impl Pair {
    fn connected() -> Pair {
        let mut pair = Pair { first: node(10, SECOND), second: node(20, FIRST), now: Instant(1 << 40) };
        assert!(pair.run(2, (true, true)).is_healthy(SECOND));
        pair
    }

    /// Runs ten rounds in which `shards` shards of the second store tick, and beacons get there and back or not.
    fn run(&mut self, shards: u32, (there, back): (bool, bool)) -> Arc<Links> {
        let config = ShardConfig::default();
        for _ in 0..10 {
            self.now = self.now + config.tick;
            let clocks = Clocks { boottime: self.now, monotonic_raw: self.now, wall: base::UnixTime(1) };
            let tick = |node: &Liveness, store, shard| {
                node.tick((store, ShardId(shard)), Some(0), &config, (self.now, clocks))
            };
            let sent = tick(&self.first, FIRST, 0).beacons;
            let returned: Vec<_> = (0..shards).flat_map(|shard| tick(&self.second, SECOND, shard).beacons).collect();
            for (node, beacons, arrive) in [(&self.second, sent, there), (&self.first, returned, back)] {
                beacons.iter().filter(|_| arrive).for_each(|(_, beacon)| node.receive(beacon, self.now + DELAY));
            }
        }
        self.first.lock().published.clone()
    }
}

fn shards(links: &Links) -> [RemoteShard; 2] {
    [0, 1].map(|shard| *links.shard(SECOND, shard).expect("a known shard"))
}

fn region_on(store: StoreId) -> metapb::Region {
    let peers = vec![metapb::Peer { id: 5, store_id: store.0, ..Default::default() }];
    metapb::Region { peers, ..Default::default() }
}

#[test]
fn a_failure_loses_shards_and_their_return_starts_a_session_if_a_shared_region_changed() {
    for (what, ticking, arrive, expected) in [
        ("no failure", 2, (true, true), [true, true]),
        ("one shard hangs", 1, (true, true), [true, false]),
        ("all shards hang", 0, (true, true), [false, false]),
        ("the store is silent", 2, (true, false), [false, false]),
        ("the store hears nothing", 2, (false, true), [false, false]),
    ] {
        for (changed, is_shared) in [(FIRST, true), (StoreId(3), false)] {
            let mut pair = Pair::connected();
            let before = pair.run(2, (true, true));
            let during = pair.run(ticking, arrive);
            assert_eq!(shards(&during).map(|shard| shard.is_live), expected, "{what}");
            assert_eq!(during.generation == before.generation, expected == [true, true], "{what}");
            pair.second.record_membership_change(&region_on(changed));
            let after = pair.run(2, (true, true));
            assert!(after.is_healthy(SECOND), "{what}");
            assert_eq!(after.generation == during.generation, expected == [true, true], "{what}");
            assert_eq!(after.has_membership_changed(&before), is_shared, "{what}");
            let is_kept = |index: usize| shards(&after)[index].session == shards(&before)[index].session;
            assert_eq!([0, 1].map(is_kept), expected.map(|was_live| was_live || !is_shared), "{what}");
        }
    }
}

#[test]
fn a_quick_restart_starts_a_session() {
    let mut pair = Pair::connected();
    pair.second = node(21, FIRST);
    assert_eq!(shards(&pair.run(2, (true, true))).map(|shard| shard.session.incarnation), [21, 21]);
}

#[test]
fn beacons_measure_the_round_trip() {
    let links = Pair::connected().run(2, (true, true));
    assert_eq!(links.round_trip(&region_on(SECOND)), 2 * DELAY);
    assert_eq!(links.longest_round_trip(), 2 * DELAY);
}

#[test]
fn malformed_beacons_are_ignored() {
    let node = Liveness::default();
    let oversized = Beacon { incarnation: 1, epochs: vec![1; SHARDS_MAX + 1], ..Beacon::default() };
    let garbled = RaftMessage { extra_ctx: vec![0xff; 9].into(), ..envelope(SECOND, FIRST, &oversized) };
    for message in [envelope(SECOND, FIRST, &oversized), envelope(SECOND, FIRST, &Beacon::default()), garbled] {
        node.receive(&message, Instant(1));
    }
    assert!(node.lock().links.stores.is_empty());
}

#[test]
fn a_store_stays_healthy_without_a_removed_shard() {
    let mut pair = Pair::connected();
    pair.second.retire_shard(ShardId(1));
    assert!(pair.run(1, (true, true)).is_healthy(SECOND));
    pair.second = node(21, FIRST);
    assert!(pair.run(1, (true, true)).is_healthy(SECOND), "after a restart");
}
