//! The hook through which tests inject failures into an engine.

use super::{EncodedBatch, Engine, EngineError, WriteError, WriteMode};

/// Intercepts the calls of an [`Engine::Hooked`]. Snapshots and iterators bypass it.
pub trait EngineHook: Send + Sync {
    /// Returns the engine behind the hook. It is requested for each call, so the hook can drop it while handles remain.
    fn engine(&self) -> Engine;

    /// Runs in place of [`Engine::write`].
    fn write(&self, batch: EncodedBatch, mode: WriteMode) -> Result<(), WriteError>;

    /// Runs before [`Engine::flush`], [`Engine::start_sst`], [`Engine::remove_external_sst`], [`Engine::ingest`],
    /// [`Engine::append_external_file`], [`Engine::delete_files_in_range`], `Engine::drop_sst_files` and
    /// [`Engine::close`]. An error fails the call before it reaches the engine.
    fn before_durable_change(&self) -> Result<(), EngineError>;
}
