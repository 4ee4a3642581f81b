//! The `corepb.Clock` service.

use crate::leader::LeaderState;
use proto::corepb::{Clock, WallClockRequest, WallClockResponse};
use proto::rpc::{CallContext, Status};
use std::rc::Rc;

pub(super) struct ClockHandler(pub(super) Rc<LeaderState>);

impl Clock for ClockHandler {
    async fn wall_clock(&self, _: CallContext, request: WallClockRequest) -> Result<WallClockResponse, Status> {
        self.0.check_request(request.header.as_ref())?;
        Ok(WallClockResponse { unix_ms: self.0.clock.wall_without_steps().millis() })
    }
}
