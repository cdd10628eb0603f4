//! Reads a collection from its head, outside a command.

use bytes::Bytes;
use torc_protocol::io::program::Draft;

use crate::program::Run;
use crate::{Context, Db};

/// Reads pages for [`read`], from a bucket or from a snapshot.
pub trait Source: Send {
    /// It ends the read.
    type Error;

    /// Passes each of these pages to [`Draft::put_page`].
    fn fetch(
        &mut self,
        pages: Vec<Bytes>,
        draft: &mut Draft,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Repeats `function` on the collection with this key and head until it has all its pages. It stops as
/// [stale](crate::Stop::Stale) if one has changed.
///
/// # Errors
/// The first error of the source.
pub async fn read<S: Source, T>(
    source: &mut S,
    context: Context<'_>,
    (key, head): (&Bytes, Bytes),
    function: impl Fn(&mut Db<'_>) -> T,
) -> Run<T, S::Error> {
    let mut draft = Draft::empty(0, 0);
    draft.put_head(key, head);
    loop {
        let result = Db::run(&mut draft, context, &function);
        let missing = Vec::from_iter(draft.take_missing().pages);
        if result.is_err() || missing.is_empty() {
            return Ok(result.map(|(output, _)| output));
        }
        source.fetch(missing, &mut draft).await?;
    }
}
