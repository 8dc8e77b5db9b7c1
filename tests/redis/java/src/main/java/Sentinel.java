import io.lettuce.core.RedisClient;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.function.LongSupplier;
import redis.clients.jedis.JedisPoolConfig;
import redis.clients.jedis.JedisSentinelPool;

/**
 * Counts in Sentinel mode, and prints each acknowledged count until it is killed.
 *
 * <p>usage: Sentinel jedis|lettuce SENTINEL,... MASTER-NAME USER PASSWORD
 */
public class Sentinel {
  public static void main(String[] arguments) throws InterruptedException {
    var sentinels = List.of(arguments[1].split(","));
    var increment =
        arguments[0].equals("jedis")
            ? jedis(sentinels, arguments[2], arguments[3], arguments[4])
            : lettuce(sentinels, arguments[2], arguments[3], arguments[4]);
    while (true) {
      try {
        System.out.println(increment.getAsLong());
      } catch (RuntimeException error) {
        System.out.println("error: " + error);
      }
      Thread.sleep(10);
    }
  }

  static LongSupplier jedis(List<String> sentinels, String name, String user, String password) {
    var config = new JedisPoolConfig();
    var pool = new JedisSentinelPool(name, new LinkedHashSet<>(sentinels), config, 2000, user, password, 0);
    return () -> {
      try (var connection = pool.getResource()) {
        return connection.incr("jedis");
      }
    };
  }

  static LongSupplier lettuce(List<String> sentinels, String name, String user, String password) {
    var uri = "redis-sentinel://%s:%s@%s#%s".formatted(user, password, String.join(",", sentinels), name);
    var commands = RedisClient.create(uri).connect().sync();
    return () -> commands.incr("lettuce");
  }
}
