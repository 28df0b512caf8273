//! Reports the error that ends a node, to the operator and to the service manager.

use super::Lifecycle;
use super::error::NodeError;
use super::migration::advice;
use super::progress::StartStage;
use aspen_base::config::cluster_record::ClusterRecord;
use aspen_base::os::exit::Exit;
use aspen_base::os::systemd_notify::Notify;
use aspen_base::telemetry::{self, Chain};

/// Prints `error` to standard error, because logging is not set up yet. Returns its exit code.
pub(super) fn report_setup_failure(error: &NodeError, notify: &Notify) -> Exit {
    telemetry::print_failure("aspen-node", error);
    notify.failed(&format!("Failed: {}", Chain(error)));
    error.exit()
}

impl Lifecycle {
    /// Logs `error` with advice for the operator. Returns its exit code.
    pub(super) fn report_failure(&self, error: &NodeError) -> Exit {
        let dir = self.data_dir();
        let text = advice::for_ended_node(error, &dir, self.settings());
        let exit = self.exit_for(error);
        let log = &self.settings().log;
        // Commands cannot be copied from a message that the log has folded into one line.
        let is_printed = error.has_lines_to_copy() && telemetry::folds_lines(log);
        let message = if is_printed && log.file.is_none() {
            "The start is refused"
        } else {
            &text
        };
        tracing::error!(
            target: "aspen::service::start_order",
            MESSAGE_ID = error.message_id(),
            ASPEN_EXIT = exit.code(),
            ASPEN_DATA_DIR = %dir.path().display(),
            ASPEN_SOURCE = %error.source_path().unwrap_or(&dir.redb()).display(),
            ASPEN_PHASE = self.failed_in.map(StartStage::name),
            "{message}"
        );
        if is_printed {
            telemetry::flush();
            telemetry::print_failure("aspen-node", error);
        }
        self.notify.failed(&format!("Failed: {text}"));
        exit
    }

    /// What is wrong with a bare mount point passes when the disk is mounted, so the service manager should
    /// try again.
    fn exit_for(&self, error: &NodeError) -> Exit {
        let loaded = &self.configuration.loaded;
        let lacks_disk =
            || ClusterRecord::read(loaded).is_some_and(|it| it.missing_mount(loaded).is_some());
        match error.exit() {
            Exit::Data | Exit::Permission if lacks_disk() => Exit::TemporaryFailure,
            exit => exit,
        }
    }
}
