//! Lets any program run on another node. Programs and their outputs stay in tables, and their positions travel.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::io::program::{Decoder, Function, Program, ProgramOutput};
use torc_ring::BucketId;

#[derive(Debug)]
struct Table<T>(Mutex<Vec<T>>);

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> Table<T> {
    fn add(&self, item: T) -> Bytes {
        let mut items = self.0.lock().expect("a world has one thread");
        items.push(item);
        Bytes::copy_from_slice(&(items.len() - 1).to_le_bytes())
    }

    fn get(&self, position: &[u8]) -> T {
        let position = usize::from_le_bytes(position.try_into().expect("it comes from `add`"));
        self.0.lock().expect("a world has one thread")[position].clone()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Codec {
    programs: Arc<Table<Arc<Program>>>,
    outputs: Arc<Table<ProgramOutput>>,
}

fn with_function(program: &Program, function: Function) -> Program {
    Program {
        keys: program.keys.clone(),
        function,
        encode: None,
        ..*program
    }
}

impl Codec {
    /// Gives a program its encoding.
    pub(super) fn make_portable(&self, op: ClientOp) -> ClientOp {
        let ClientOp::Execute(original) = op else {
            return op;
        };
        let (called, programs) = (Arc::clone(&original), Arc::clone(&self.programs));
        let mut program = with_function(&original, Box::new(move |draft| (called.function)(draft)));
        program.encode = Some(Box::new(move || Some(programs.add(Arc::clone(&original)))));
        ClientOp::Execute(program.into())
    }

    /// Returns the real output of a program that has run on another node.
    pub(super) fn decode_reply(&self, reply: &ClientReply) -> Option<ClientReply> {
        let ClientReply::Executed(output) = reply else {
            return None;
        };
        Some(ClientReply::Executed(
            self.outputs.get(output.get::<Bytes>()?),
        ))
    }
}

impl Decoder for Codec {
    fn decode(&self, _: BucketId, encoded: &Bytes) -> Option<Program> {
        let (original, outputs) = (self.programs.get(encoded), Arc::clone(&self.outputs));
        let called = Arc::clone(&original);
        let function: Function =
            Box::new(move |draft| Ok(ProgramOutput::new(outputs.add((called.function)(draft)?))));
        Some(with_function(&original, function))
    }
}
