//! A table's index, and lookups through it.
//!
//! The index has one entry for each possible row, which never changes. A row's handle is the end of its key.

use base::codec::decode_varint;
use bytes::Bytes;
use prost::Message as _;
use proto::{coprocessor as cop, tipb};
use test_plans::{Cell, INT, TEXT, column, index_scan, lookup, ordered, row_v1, table_scan};

use super::{ROWS, Table, prefix, table_id};
use crate::sim::txn::requests::RpcError;

/// Returns a row whose only column has `text`.
pub(super) fn row_of(text: &[u8]) -> Bytes {
    row_v1(&[(2, Cell::Text(text.into()))]).into()
}

/// Decodes datums of integers and strings.
fn cells_in(chunks: &[tipb::Chunk]) -> Vec<Cell> {
    let data: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.rows_data.clone()).collect();
    let (mut data, mut cells) = (&data[..], Vec::new());
    while let Some(flag) = data.split_off_first() {
        // The lowest bit of the varint is the sign.
        let number = decode_varint(&mut data).expect("a number") / 2;
        cells.push(match flag {
            8 => Cell::Int(number as i64),
            _ => Cell::Text(data.split_off(..number as usize).expect("a string").into()),
        });
    }
    cells
}

impl Table {
    fn entry(&self, row: u64) -> Bytes {
        let table = prefix(&self.history.plan, self.number, self.generation.get());
        [&table[..], b"_i", &ordered(1), &Cell::Int(row as i64).key_datum(), format!("{row:02}").as_bytes()]
            .concat()
            .into()
    }

    /// Looks up the entries of the index's first region at `ts`, and checks the rows. Creates a missing index instead.
    pub(super) async fn look_up(&self, ts: u64) -> Result<(), RpcError> {
        let (start, end) = (self.entry(0), self.entry(ROWS));
        if self.rows.borrow().at(&start, ts).contains(&None) {
            self.commit((0..ROWS).map(|row| (self.entry(row), Some("0".into()))).collect()).await;
            return Ok(());
        }
        let entries = index_scan(&[column(3, INT), column(1, INT)], &[1], false);
        let mut plan = lookup(vec![entries], 0, vec![table_scan(&[column(2, TEXT)], &[1], false)], 1);
        plan.executors[1].tbl_scan.get_or_insert_default().table_id = table_id(self.number, self.generation.get());
        let response = self.send_for_range((&start, &end), None, async |stub, context, cx, end| {
            let ranges = vec![cop::KeyRange { start: start.clone(), end }];
            let request =
                cop::Request { context: Some(context), ranges, start_ts: ts, ..test_plans::index_request(&plan) };
            let mut response = stub.coprocessor(cx, &request).await?;
            Ok((response.region_error.take(), response))
        });
        let (upper, response) = response.await?;
        if response.locked.is_some() {
            return Err(self.remove_late_lock(response.locked).await);
        }
        if !response.other_error.is_empty() {
            self.check_refusal(ts, &response.other_error);
            return Ok(());
        }
        let select = tipb::SelectResponse::decode(response.data).expect("a response");
        assert_eq!(select.error, None);
        let (mut found, left) =
            (cells_in(&select.chunks).into_iter(), cells_in(&select.intermediate_outputs[0].chunks));
        // Within one round, the rows have the order of their entries.
        for row in (0..ROWS).filter(|row| self.entry(*row) < upper && !left.contains(&Cell::Int(*row as i64))) {
            let Some(Cell::Text(text)) = found.next() else { panic!("a lookup at {ts} has lost row {row}") };
            self.rows.borrow().check("a lookup", &self.key(row), ts, Some(row_of(&text)));
            base::rare::reached("index lookup finds a row");
        }
        assert_eq!(found.next(), None, "a lookup at {ts} has a surplus row");
        Ok(())
    }
}
