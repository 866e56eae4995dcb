// The Java client with its default settings. cluster/pulsar_load.py describes the arguments and the output.

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.Semaphore;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.SubscriptionType;

public class KeyedLoad {
    static final int KEYS = 17, BURST = 10, WINDOW = 500;
    static final Map<String, SubscriptionType> TYPES = Map.of(
        "stream", SubscriptionType.Failover, "keyed", SubscriptionType.Key_Shared, "queue", SubscriptionType.Shared);

    static void subscribe(PulsarClient client, String topic, String name) throws Exception {
        client.newConsumer().topic(topic).subscriptionName(name).subscriptionType(TYPES.get(name))
            .messageListener((consumer, message) -> {
                System.out.println("received " + new String(message.getData()) + " " + name + " " + message.getKey());
                consumer.acknowledgeAsync(message);
            }).subscribe();
    }

    public static void main(String[] args) throws Exception {
        var client = PulsarClient.builder().serviceUrl(args[0]).build();
        for (var name : TYPES.keySet()) {
            subscribe(client, args[1], name);
            subscribe(client, args[1], name);
        }
        var producer = client.newProducer().topic(args[1]).create();
        var window = new Semaphore(WINDOW);
        int sent = 0;
        while (!Files.exists(Path.of(args[2]))) {
            for (int i = 0; i < BURST; i++) {
                window.acquire();
                int number = sent++;
                producer.newMessage().key("k" + number % KEYS).value(Integer.toString(number).getBytes()).sendAsync()
                    .whenComplete((id, error) -> {
                        System.out.println(error == null ? "confirmed " + number : "failed " + number + " " + error);
                        window.release();
                    });
            }
            Thread.sleep(100);
        }
        System.out.println("sent " + sent);
        Thread.currentThread().join();
    }
}
