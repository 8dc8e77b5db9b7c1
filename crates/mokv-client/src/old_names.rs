//! Deprecated aliases that keep programs written for release `ccf250a` compiling.

use crate::{
    CausalSession, Client, CompareBuilder, CountResult, DeleteRangeResult, DeleteResult, GetResult, IncrementResult,
    LeaderGuard, ListBuilder, SetResult, TxnBuilder, WatchBuilder,
};

macro_rules! renamed {
    ($($old:ident$(<$of:ident>)? => $new:ident, $note:literal;)*) => {$(
        #[doc = concat!("Deprecated alias for [`", stringify!($new), "`].")]
        #[deprecated(note = $note)]
        pub type $old$(<$of>)? = $new$(<$of>)?;
    )*};
}

renamed! {
    Comparing<T> => CompareBuilder, "use `CompareBuilder`";
    Counted => CountResult, "use `CountResult`";
    Deleted => DeleteResult, "use `DeleteResult`";
    DeletedRange => DeleteRangeResult, "use `DeleteRangeResult`";
    Found => GetResult, "use `GetResult`";
    Incremented => IncrementResult, "use `IncrementResult`";
    Leadership => LeaderGuard, "use `LeaderGuard`";
    ListKeys => ListBuilder, "use `ListBuilder`";
    Session => CausalSession, "use `CausalSession`";
    Transact => TxnBuilder, "use `TxnBuilder`";
    WatchKeys => WatchBuilder, "use `WatchBuilder`";
    Written => SetResult, "use `SetResult`";
}

impl Client {
    /// Deprecated alias for [`Client::causal_session`].
    #[deprecated(note = "use `causal_session`")]
    pub fn session(&self) -> CausalSession {
        self.causal_session()
    }
}
