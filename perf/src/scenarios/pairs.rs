//! Ours beside others, in turn: A B, B A, A B … What the machine does meanwhile hits both of a pair, so their ratio is worth more
//! than either figure.

use crate::case::{Cell, Settings};
use crate::client::tikv::Carriage;
use crate::report::compare::median;
use crate::scenarios::{Found, Run, on_a_node, running};
use crate::suite::Subject;
use crate::workload::competitors::{Contender, PEERS};
use crate::workload::raw::RawOperation;

/// Pairs of each comparison. A cell of them takes a quarter of the usual time.
const PAIRS: usize = 5;

/// The same load on ours and on another server, pair by pair.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Pairs(pub(crate) Vec<[Cell; 2]>);

impl Pairs {
    /// Has `cell` measure side 0 and side 1 in turn.
    ///
    /// # Errors
    /// The first that it meets.
    pub(crate) async fn measure(cell: impl AsyncFnMut(usize) -> Result<Cell, String>) -> Result<Pairs, String> {
        let sides = in_turn(2, PAIRS, cell).await?;
        Ok(Pairs::of(&sides[0], &sides[1]))
    }

    /// Of the cells of two sides, round by round.
    pub(crate) fn of(ours: &[Cell], theirs: &[Cell]) -> Pairs {
        Pairs(ours.iter().zip(theirs).map(|(ours, theirs)| [ours.clone(), theirs.clone()]).collect())
    }

    /// The pair whose ratio has that of `share` of the others below it: 0.5 is the median. There is one pair at least.
    pub(crate) fn quantile(&self, share: f64, of: impl Fn(&Cell) -> f64) -> &[Cell; 2] {
        let ratio = |[ours, theirs]: &[Cell; 2]| of(ours) / of(theirs);
        let mut pairs = Vec::from_iter(&self.0);
        pairs.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
        pairs[((pairs.len() - 1) as f64 * share).round() as usize]
    }

    /// The medians of a figure: ours, and theirs.
    pub(crate) fn medians(&self, of: impl Fn(&Cell) -> f64) -> [f64; 2] {
        [0, 1].map(|side| median(self.0.iter().map(|pair| of(&pair[side])).collect()))
    }

    /// Ours over theirs: the least, the median and the greatest of all pairs. `None` if theirs is not known.
    pub(crate) fn ratio(&self, of: impl Fn(&Cell) -> f64) -> Option<[f64; 3]> {
        let ratios = self.0.iter().map(|[ours, theirs]| of(ours) / of(theirs)).filter(|ratio| ratio.is_finite());
        Some([ratios.clone().reduce(f64::min)?, median(ratios.clone().collect()), ratios.reduce(f64::max)?])
    }
}

/// The cells of each side, one for each round. Every other round goes backwards, so that a drift favours nobody.
///
/// # Errors
/// The first that `cell` meets.
pub(crate) async fn in_turn(
    sides: usize,
    rounds: usize,
    mut cell: impl AsyncFnMut(usize) -> Result<Cell, String>,
) -> Result<Vec<Vec<Cell>>, String> {
    let mut cells = vec![Vec::new(); sides];
    for round in 0..rounds {
        for turn in 0..sides {
            let side = if round % 2 == 0 { turn } else { sides - 1 - turn };
            cells[side].push(cell(side).await?);
        }
    }
    Ok(cells)
}

/// Holds a node of its own against each peer that is installed, and against TiKV if there is an address.
///
/// # Errors
/// If the node does not start.
pub(crate) async fn run(run: Run, io: String) -> Result<Found, String> {
    let folder = run.folder.join("pairs");
    run.cpus.pin_to_server();
    let measure = async |subject: &Subject, found: &mut Found| against(&run, subject, found).await;
    on_a_node(&run, run.cluster(&io, &folder), measure).await
}

async fn against(run: &Run, ours: &Subject, found: &mut Found) -> Result<(), String> {
    let settings = run.settings.brief();
    for peer in PEERS.into_iter().filter(|peer| peer.is_there()) {
        let (child, theirs) = peer.launch(&run.folder.join(peer.name), run.cpus, settings.connections).await?;
        compare([Contender::of(ours, peer.carriage), theirs], &settings, found).await?;
        child.stop().await;
    }
    if !run.tikv.is_empty() {
        let theirs = running(run, "tikv", &run.tikv).await?;
        for carriage in [Carriage::Unary, Carriage::Batched] {
            compare([ours, &theirs].map(|subject| Contender::of(subject, carriage)), &settings, found).await?;
        }
    }
    Ok(())
}

async fn compare(both: [Contender; 2], settings: &Settings, found: &mut Found) -> Result<(), String> {
    for contender in &both {
        contender.load(settings).await?;
    }
    for operation in [RawOperation::Get, RawOperation::Put] {
        found.pairs.push(Pairs::measure(async |side| both[side].measure(operation, settings).await).await?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_those_of_each_pair() {
        let cell = |operations_per_second| Cell { operations_per_second, ..Cell::default() };
        let pairs = Pairs([[10.0, 5.0], [90.0, 30.0], [40.0, 4.0]].map(|pair| pair.map(cell)).into());
        assert_eq!(pairs.medians(|cell| cell.operations_per_second), [40.0, 5.0]);
        assert_eq!(pairs.ratio(|cell| cell.operations_per_second), Some([2.0, 3.0, 10.0]));
        assert_eq!(pairs.ratio(|cell| cell.per_operation.cpu_micros), None);
        let ours = |share| pairs.quantile(share, |cell| cell.operations_per_second)[0].operations_per_second;
        assert_eq!([0.0, 0.5, 1.0].map(ours), [10.0, 90.0, 40.0]);
    }
}
