//! Computes new columns from each row.

use proto::tipb;

use super::{Batch, Executor};
use crate::expr::Expr;
use crate::types::FieldType;
use crate::{EvalContext, Result};

pub(super) struct Projection {
    exprs: Vec<Expr>,
}

impl Projection {
    pub(super) fn new(
        projection: &tipb::Projection,
        schema: &mut Vec<FieldType>,
        cx: &mut EvalContext,
    ) -> Result<Self> {
        let exprs = projection.exprs.iter().map(|expr| Expr::build_projected(expr, schema, cx));
        let exprs = exprs.collect::<Result<Vec<_>>>()?;
        *schema = exprs.iter().map(|expr| expr.field().clone()).collect();
        Ok(Projection { exprs })
    }
}

impl Executor for Projection {
    fn push<'a>(&mut self, cx: &mut EvalContext, mut batch: Batch<'a>) -> Result<Batch<'a>> {
        batch.load_for(cx, &self.exprs)?;
        let columns = batch.eval_all(cx, &self.exprs)?.into_iter().map(|values| values.into_column(batch.len()));
        Ok(Batch::computed(columns.collect(), batch.len()))
    }
}
