//! Links the scanned blocks into the log, and tells a torn tail from corruption.
//!
//! The log starts at offset 0 of the oldest live segment. Each further block has the next sequence number, its
//! predecessor's CRC and the same or a later incarnation, a counter that increases each time the log is opened. It is
//! adjacent to its predecessor or starts a later segment. The chain ends either at a torn write, which was never
//! acknowledged, or at a lost durable block. The log is corrupt if a later block proves that the missing one was
//! durable.

use std::collections::BTreeMap;

use super::block::Header;

/// An intact block and the index of its file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScannedBlock {
    pub(crate) file: usize,
    pub(crate) header: Header,
}

/// The result of [`link`].
#[derive(Debug, Default)]
pub(crate) struct LinkedBlocks {
    /// The log's blocks in order.
    pub(crate) chain: Vec<ScannedBlock>,
    /// After corruption, the surviving blocks after the gap, in order.
    pub(crate) salvage: Vec<ScannedBlock>,
    /// Intact blocks that are not in the chain: from a torn write, or discarded by an earlier recovery.
    pub(crate) discarded: u64,
    /// The evidence, if a durable block is missing.
    pub(crate) corruption: Option<String>,
    /// The oldest live segment.
    pub(crate) oldest: u64,
    /// The highest values in any block, in the chain or not.
    pub(crate) last_segment: u64,
    pub(crate) last_incarnation: u64,
    pub(crate) last_sequence: u64,
    pub(crate) last_durable: u64,
    pub(crate) last_event: u64,
}

fn follows(last: &ScannedBlock, next: &ScannedBlock) -> bool {
    let (a, b) = (&last.header, &next.header);
    let in_place = if last.file == next.file {
        a.segment == b.segment && a.unit + a.units() == b.unit
    } else {
        b.unit == 0 && b.segment > a.segment
    };
    in_place && b.sequence == a.sequence + 1 && b.previous == a.crc && b.incarnation >= a.incarnation
}

/// Orders the blocks of all files of one log.
pub(crate) fn link(blocks: &[ScannedBlock]) -> LinkedBlocks {
    let max = |field: fn(&Header) -> u64| blocks.iter().map(|block| field(&block.header)).max();
    let Some(oldest) = max(|header| header.oldest) else { return LinkedBlocks::default() };
    let mut linked = LinkedBlocks {
        oldest,
        last_segment: max(|header| header.segment).unwrap_or(0),
        last_incarnation: max(|header| header.incarnation).unwrap_or(0),
        last_sequence: max(|header| header.sequence).unwrap_or(0),
        last_durable: max(|header| header.durable).unwrap_or(0),
        last_event: max(|header| header.event).unwrap_or(0),
        ..LinkedBlocks::default()
    };
    let mut by_sequence: BTreeMap<u64, Vec<ScannedBlock>> = BTreeMap::new();
    for block in blocks.iter().filter(|block| block.header.segment >= oldest) {
        by_sequence.entry(block.header.sequence).or_default().push(*block);
    }
    let start = blocks
        .iter()
        .filter(|block| (block.header.segment, block.header.unit) == (oldest, 0))
        .max_by_key(|block| block.header.incarnation);
    let mut next = start.copied();
    while let Some(block) = next {
        linked.chain.push(block);
        let candidates = by_sequence.get(&(block.header.sequence + 1));
        next = candidates.into_iter().flatten().find(|candidate| follows(&block, candidate)).copied();
    }
    detect_corruption(&mut linked, &by_sequence);
    linked
}

/// Checks whether a block after the end of the chain proves that a durable block is missing.
fn detect_corruption(linked: &mut LinkedBlocks, by_sequence: &BTreeMap<u64, Vec<ScannedBlock>>) {
    let end = linked.chain.last().map(|block| block.header);
    let (sequence, incarnation) = end.map_or((0, 0), |header| (header.sequence, header.incarnation));
    // A block is stale if a later incarnation started at or before its sequence: that recovery discarded it.
    let mut newest = incarnation;
    let mut later: Vec<&ScannedBlock> = Vec::new();
    for all in by_sequence.range(sequence + 1..).map(|(_, all)| all) {
        newest = all.iter().map(|block| block.header.incarnation).fold(newest, u64::max);
        later.extend(all.iter().filter(|block| block.header.incarnation == newest));
    }
    linked.discarded = by_sequence.values().map(|all| all.len() as u64).sum::<u64>() - linked.chain.len() as u64;
    // A block proves the loss if the log's first block is missing, if the missing block was durable when it was
    // written, or if it is from a later incarnation. An open makes all earlier blocks durable before it writes.
    let proof = later
        .iter()
        .find(|block| end.is_none() || block.header.durable > sequence || block.header.incarnation > incarnation);
    let Some(proof) = proof else { return };
    let Header { segment, unit, sequence: proof_sequence, durable, .. } = proof.header;
    linked.corruption = Some(match end {
        Some(end) => format!(
            "block {} is missing after segment {} unit {}, but block {proof_sequence} in segment {segment} unit {unit} \
             was written when all blocks up to {durable} were durable",
            sequence + 1,
            end.segment,
            end.unit,
        ),
        None => format!(
            "segment {} has no first block, but block {proof_sequence} in segment {segment} unit {unit} exists",
            linked.oldest
        ),
    });
    linked.salvage = later.into_iter().copied().collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a chain of one-unit blocks, four per segment and file, each written and synced separately.
    fn chain(count: u64, incarnation: u64) -> Vec<ScannedBlock> {
        (1..=count)
            .map(|sequence| ScannedBlock {
                file: ((sequence - 1) / 4) as usize,
                header: Header {
                    crc: (incarnation * 1000 + sequence) as u32,
                    previous: if sequence == 1 { 0 } else { (incarnation * 1000 + sequence - 1) as u32 },
                    segment: 1 + (sequence - 1) / 4,
                    unit: ((sequence - 1) % 4) as u32,
                    incarnation,
                    sequence,
                    durable: sequence - 1,
                    oldest: 1,
                    ..Header::default()
                },
            })
            .collect()
    }

    fn sequences(blocks: &[ScannedBlock]) -> Vec<u64> {
        blocks.iter().map(|block| block.header.sequence).collect()
    }

    #[test]
    fn intact_chain_links_across_segments_in_any_file_order() {
        let mut blocks = chain(10, 1);
        blocks.reverse();
        let linked = link(&blocks);
        assert_eq!(sequences(&linked.chain), (1..=10).collect::<Vec<_>>());
        assert_eq!((linked.discarded, linked.corruption), (0, None));
        assert_eq!(link(&[]).chain.len(), 0);
    }

    #[test]
    fn any_missing_block_but_the_last_is_corruption() {
        for lost in 1..=10 {
            let mut blocks = chain(10, 1);
            blocks.retain(|block| block.header.sequence != lost);
            let linked = link(&blocks);
            assert_eq!(sequences(&linked.chain), (1..lost).collect::<Vec<_>>());
            assert_eq!(linked.corruption.is_some(), lost < 10, "{lost}");
            assert_eq!(sequences(&linked.salvage), (lost + 1..=10).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_gap_inside_one_unsynced_write_is_a_torn_tail() {
        let mut blocks = chain(10, 1);
        for block in &mut blocks[6..] {
            block.header.durable = 6;
        }
        blocks.remove(7);
        let linked = link(&blocks);
        assert_eq!(sequences(&linked.chain), (1..=7).collect::<Vec<_>>());
        assert_eq!((linked.discarded, linked.corruption), (2, None));
    }

    /// A recovery ended the log after block 6. The discarded blocks stay on disk with their `durable` fields.
    #[test]
    fn discarded_blocks_neither_link_nor_prove_corruption() {
        let mut blocks = chain(10, 1);
        for block in &mut blocks[6..] {
            block.header.durable = 6;
        }
        let mut opened = blocks[6];
        opened.header.incarnation = 2;
        opened.header.crc = 2007;
        blocks[6] = opened;
        let linked = link(&blocks);
        assert_eq!(sequences(&linked.chain), (1..=7).collect::<Vec<_>>());
        assert_eq!((linked.discarded, linked.corruption), (3, None));
        // A block of the old incarnation does not link, even with the new block's CRC.
        blocks[7].header.previous = 2007;
        assert_eq!(link(&blocks).chain.len(), 7);
        // The old incarnation's blocks stay stale when the new one's second block is lost.
        let mut third = blocks[8];
        third.header.incarnation = 2;
        blocks.push(third);
        let linked = link(&blocks);
        assert_eq!((linked.chain.len(), linked.corruption), (7, None));
        blocks[10].header.durable = 8;
        let linked = link(&blocks);
        assert!(linked.corruption.is_some());
        assert_eq!(sequences(&linked.salvage), [9]);
    }

    #[test]
    fn later_incarnation_proves_all_earlier_blocks_durable() {
        let mut blocks = chain(10, 1);
        blocks[9].header.incarnation = 2;
        blocks[9].header.durable = 0;
        blocks.remove(8);
        assert!(link(&blocks).corruption.is_some());
    }

    #[test]
    fn obsolete_segments_are_ignored_and_a_missing_first_block_is_corruption() {
        let mut blocks = chain(10, 1);
        blocks[9].header.oldest = 2;
        blocks.remove(1);
        let linked = link(&blocks);
        assert_eq!(sequences(&linked.chain), (5..=10).collect::<Vec<_>>());
        assert_eq!(linked.corruption, None);
        blocks.retain(|block| block.header.sequence != 5);
        let linked = link(&blocks);
        assert!(linked.corruption.is_some() && linked.chain.is_empty());
        assert_eq!(sequences(&linked.salvage), (6..=10).collect::<Vec<_>>());
    }

    #[test]
    fn misplaced_or_unrelated_block_does_not_link() {
        let wrong: [fn(&mut ScannedBlock); 6] = [
            |block| block.header.unit = 3,
            |block| block.file = 9,
            |block| block.header.segment = 9,
            |block| block.header.previous ^= 1,
            |block| block.header.incarnation = 0,
            |block| block.header.sequence = 4,
        ];
        for change in wrong {
            let mut blocks = chain(3, 1);
            change(&mut blocks[2]);
            assert_eq!(link(&blocks).chain.len(), 2);
        }
    }
}
