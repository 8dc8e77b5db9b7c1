import io.lettuce.core.RedisClient;
import java.time.Duration;
import java.time.Instant;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.provider.redis.jedis4.JedisLockProvider;
import net.javacrumbs.shedlock.provider.redis.lettuce.LettuceLockProvider;
import redis.clients.jedis.JedisPool;

/** Takes, extends and releases a lock of ShedLock, through Jedis and through Lettuce. */
public class Client {
  public static void main(String[] arguments) {
    String url = "redis://" + arguments[0];
    try (var pool = new JedisPool(url)) {
      check("Jedis", new JedisLockProvider(pool, "test", true));
    }
    try (var client = RedisClient.create(url); var connection = client.connect()) {
      check("Lettuce", new LettuceLockProvider(connection, "test", true));
    }
  }

  static void check(String name, LockProvider provider) {
    var job = new LockConfiguration(Instant.now(), name, Duration.ofMinutes(1), Duration.ZERO);
    var lock = provider.lock(job).orElseThrow();
    if (provider.lock(job).isPresent()) {
      throw new AssertionError("the lock was granted twice");
    }
    lock.extend(Duration.ofMinutes(2), Duration.ZERO).orElseThrow().unlock();
    provider.lock(job).orElseThrow().unlock();
    System.out.println(name + " locks");
  }
}
