// A Spring Boot application that sets only the service URL. cluster/pulsar_load.py describes the arguments and the output.
// The subscription that it calls `stream` has Spring's default name and type.

package load;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.Semaphore;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.SubscriptionType;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.pulsar.annotation.PulsarListener;
import org.springframework.pulsar.core.PulsarTemplate;

@EnableAutoConfiguration
public class SpringLoad {
    static final int KEYS = 17, BURST = 10, WINDOW = 500;

    @PulsarListener(topics = "${topic}")
    void unnamed(Message<String> message) { print(message, "stream"); }

    @PulsarListener(topics = "${topic}", subscriptionName = "keyed", subscriptionType = SubscriptionType.Key_Shared)
    void keyed(Message<String> message) { print(message, "keyed"); }

    @PulsarListener(topics = "${topic}", subscriptionName = "queue", subscriptionType = SubscriptionType.Shared)
    void queue(Message<String> message) { print(message, "queue"); }

    static void print(Message<String> message, String name) {
        System.out.println("received " + message.getValue() + " " + name + " " + message.getKey());
    }

    @SuppressWarnings("unchecked")
    public static void main(String[] args) throws Exception {
        var context = SpringApplication.run(
            SpringLoad.class, "--spring.pulsar.client.service-url=" + args[0], "--topic=" + args[1],
            "--spring.main.banner-mode=off", "--logging.level.root=off");
        PulsarTemplate<String> template = context.getBean(PulsarTemplate.class);
        var window = new Semaphore(WINDOW);
        int sent = 0;
        while (!Files.exists(Path.of(args[2]))) {
            for (int i = 0; i < BURST; i++) {
                window.acquire();
                int number = sent++;
                template.newMessage(Integer.toString(number)).withTopic(args[1])
                    .withMessageCustomizer(message -> message.key("k" + number % KEYS)).sendAsync()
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
