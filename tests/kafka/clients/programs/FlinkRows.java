import java.nio.file.Files;
import java.nio.file.Path;
import java.util.*;
import org.apache.flink.shaded.jackson2.com.fasterxml.jackson.databind.ObjectMapper;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.types.Row;

/** For each file with the CREATE TABLE of a table of the file's name, prints the final rows or the error as JSON. */
public class FlinkRows {
    public static void main(String[] files) throws Exception {
        TableEnvironment tables = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
        tables.getConfig().set("parallelism.default", "1").set("table.local-time-zone", "Asia/Kolkata");
        for (String option : List.of("rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host")) {
            tables.getConfig().set(option, "127.0.0.1");
        }
        for (String file : files) {
            List<Object> rows = new ArrayList<>();
            Object outcome = rows;
            try {
                Path path = Path.of(file);
                for (String statement : Files.readString(path).split(";\n")) {
                    tables.executeSql(statement.replace("WITH (", "WITH ('scan.bounded.mode' = 'latest-offset',"));
                }
                tables.executeSql("SELECT * FROM `" + path.getFileName() + "`").collect().forEachRemaining(row -> {
                    if (row.getKind().shortString().startsWith("+")) rows.add(plain(row));
                    else rows.remove(plain(row));
                });
            } catch (Throwable error) {
                outcome = "";
                for (Throwable cause = error; cause != null; cause = cause.getCause()) outcome = cause + "\n" + outcome;
            }
            System.out.println(new ObjectMapper().writeValueAsString(outcome));
        }
        System.exit(0);
    }

    static Object plain(Object value) {
        Map<Object, Object> fields = new HashMap<>();
        if (value instanceof Row row) row.getFieldNames(true).forEach(name -> fields.put(name, plain(row.getField(name))));
        else if (value instanceof Map<?, ?> map) map.forEach((key, item) -> fields.put(key, plain(item)));
        else if (value instanceof Object[] items) return Arrays.stream(items).map(FlinkRows::plain).toList();
        else if (value instanceof byte[] bytes) return HexFormat.of().formatHex(bytes);
        else return value == null ? null : value.toString();
        return fields;
    }
}
