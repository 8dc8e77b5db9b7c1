import java.time.Duration;
import java.time.Instant;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.provider.redis.jedis4.JedisLockProvider;
import redis.clients.jedis.JedisPool;

/** Takes, extends and releases a lock of ShedLock, through Jedis. */
public class Client {
  public static void main(String[] arguments) {
    try (var pool = new JedisPool("redis://" + arguments[0])) {
      var provider = new JedisLockProvider(pool);
      var job = new LockConfiguration(Instant.now(), "job", Duration.ofMinutes(1), Duration.ZERO);
      var lock = provider.lock(job).orElseThrow();
      if (provider.lock(job).isPresent()) {
        throw new AssertionError("the lock was granted twice");
      }
      lock.extend(Duration.ofMinutes(2), Duration.ZERO).orElseThrow().unlock();
      provider.lock(job).orElseThrow().unlock();
      System.out.println("locked and released");
    }
  }
}
