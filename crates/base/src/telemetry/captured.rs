//! A copy of an event, for the outputs that libraries format: the journal and JSON.
//!
//! In the copy, an error is text with all its sources. The libraries would keep only its outermost
//! message. And an event with a `MESSAGE_ID` also has its name, by which operators select it.

use std::error::Error;
use std::fmt;

use tracing::field::{Field, FieldSet, Value, Visit};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::{Chain, events};

/// The maximum number of fields of an event that are emitted; further fields are dropped.
const MAX_FIELDS: usize = 32;
/// The field with the name of the event.
const EVENT_NAME: &str = "ASPEN_EVENT";

/// A copy of an event that another thread can emit later.
pub(super) struct CapturedEvent {
    metadata: &'static Metadata<'static>,
    values: Vec<(Field, Box<dyn Value + Send>)>,
    /// The approximate size in memory.
    pub(super) bytes: usize,
}

impl CapturedEvent {
    pub(super) fn of(event: &Event<'_>) -> Self {
        let mut captured = Self {
            metadata: event.metadata(),
            values: Vec::with_capacity(8),
            bytes: size_of::<Self>(),
        };
        event.record(&mut captured);
        captured
    }

    /// Passes the event to `emit`, unless it has no fields.
    pub(super) fn emit<T>(&self, emit: impl FnOnce(&Event<'_>) -> T) -> Option<T> {
        let (first, _) = self.values.first()?;
        let mut values: [(&Field, Option<&dyn Value>); MAX_FIELDS] = [(first, None); MAX_FIELDS];
        for (slot, (field, value)) in values.iter_mut().zip(&self.values) {
            *slot = (field, Some(&**value));
        }
        let values = self.metadata.fields().value_set(&values);
        Some(emit(&Event::new(self.metadata, &values)))
    }

    fn keep(&mut self, field: &Field, value: impl Value + Send + 'static) {
        self.values.push((field.clone(), Box::new(value)));
    }

    fn keep_text(&mut self, field: &Field, text: String) {
        self.bytes += text.len();
        self.keep(field, text);
    }

    fn keep_name_of(&mut self, message_id: &str) {
        let event = events::ALL.iter().find(|event| event.id == message_id);
        // An event passes on only the fields of its own callsite.
        let fields = FieldSet::new(&[EVENT_NAME], self.metadata.callsite());
        if let (Some(event), Some(field)) = (event, fields.field(EVENT_NAME)) {
            self.keep(&field, event.name);
        }
    }
}

impl Visit for CapturedEvent {
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.keep(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.keep(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.keep(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.keep(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.keep_text(field, value.to_owned());
        if field.name() == "MESSAGE_ID" {
            self.keep_name_of(value);
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        self.keep_text(field, Chain(value).to_string());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.keep_text(field, format!("{value:?}"));
    }
}

/// Formats the copy of each event, in place of the event.
pub(super) struct FormatCaptured<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for FormatCaptured<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let format = |event: &Event<'_>| self.0.format_event(context, line, event);
        CapturedEvent::of(event).emit(format).unwrap_or(Ok(()))
    }
}
