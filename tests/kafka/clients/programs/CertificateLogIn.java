import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** Logs in with a certificate. Prints what it reads back in a group, and the error for a forbidden topic. */
public class CertificateLogIn {
    public static void main(String[] args) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "security.protocol", "SSL",
            "ssl.truststore.type", "PEM", "ssl.truststore.location", args[1], "ssl.keystore.type", "PEM",
            "ssl.keystore.location", args[2], "ssl.protocol", args[3], "group.id", args[3],
            "auto.offset.reset", "earliest");
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>("app-1", "hello")).get();
            try {
                producer.send(new ProducerRecord<>("secret", "hello")).get();
            } catch (ExecutionException refused) {
                System.out.println(refused.getCause().getClass().getSimpleName());
            }
        }
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("app-1"));
            ConsumerRecords<String, String> records;
            do records = consumer.poll(Duration.ofSeconds(1)); while (records.isEmpty());
            System.out.println(records.iterator().next().value());
            consumer.commitSync();
        }
    }
}
