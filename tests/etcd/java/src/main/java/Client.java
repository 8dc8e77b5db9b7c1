import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.PutOption;
import java.util.Arrays;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** Tests transactions, leases, locks and watches with the jetcd client. */
public final class Client {
  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  private static <T> T get(CompletableFuture<T> answer) throws Exception {
    return answer.get(20, TimeUnit.SECONDS);
  }

  private static void check(boolean holds, String what) {
    if (!holds) {
      throw new IllegalStateException(what);
    }
  }

  public static void main(String[] args) throws Exception {
    String[] endpoints = Arrays.stream(args[0].split(",")).map(one -> "http://" + one).toArray(String[]::new);
    try (io.etcd.jetcd.Client client = io.etcd.jetcd.Client.builder().endpoints(endpoints).build()) {
      var kv = client.getKVClient();
      long revision = get(kv.put(bytes("java/a"), bytes("1"))).getHeader().getRevision();
      CompletableFuture<String> watched = new CompletableFuture<>();
      // Start the watch at the revision of the write, so that the write is delivered as the first event.
      var from = io.etcd.jetcd.options.WatchOption.builder().withRevision(revision).build();
      try (Watch.Watcher watcher = client.getWatchClient().watch(bytes("java/a"), from, answer ->
          watched.complete(answer.getEvents().get(0).getKeyValue().getValue().toString(UTF_8)))) {
        check(get(watched).equals("1"), "another event");
      }
      var same = new Cmp(bytes("java/a"), Cmp.Op.EQUAL, CmpTarget.value(bytes("1")));
      var write = Op.put(bytes("java/b"), bytes("2"), PutOption.DEFAULT);
      check(get(kv.txn().If(same).Then(write).commit()).isSucceeded(), "the comparison failed");

      long lease = get(client.getLeaseClient().grant(10)).getID();
      get(kv.put(bytes("java/leased"), bytes("1"), PutOption.builder().withLeaseId(lease).build()));
      var held = get(client.getLockClient().lock(bytes("java-job"), lease)).getKey();
      get(client.getLockClient().unlock(held));
      get(client.getLeaseClient().revoke(lease));
      check(get(kv.get(bytes("java/leased"))).getCount() == 0, "the key outlives its lease");
      System.out.println("jetcd: transactions, leases, locks and watches");
    }
    System.exit(0);
  }
}
