"""A trace is read as its author meant it, or refused with the cause and the remedy."""

import math

import pytest

from coordinator.cli import main
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.scaling.autoscaling.simulation.trace import read_trace

HOURS = ["2026-03-14 00:00", "2026-03-14 01:00", "2026-03-14 02:00"]
START_S = 1_773_446_400
UNIX = [START_S, START_S + 3_600, START_S + 7_200]
LOADS = [10, 1_500, 10]
PDH = '"(PDH-CSV 4.0) (W. Europe Standard Time)(-60)"'


def rows(header, row="{},{}", times=HOURS, loads=LOADS):
    lines = [row.format(time, load, index) for index, (time, load) in enumerate(zip(times, loads, strict=True))]
    return "\n".join([header, *lines]) + "\n"


def clock(pattern):
    return rows("time;value", "{};{}", times=[pattern.format(hour) for hour in range(3)])


@pytest.fixture
def read(tmp_path):
    def read(content, **options):
        path = tmp_path / "load.csv"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return read_trace(path, **options)

    return read


SAME_LOAD = {
    "pandas": rows(",time,gpt", "{2},{0},{1}"),
    "pandas, saved twice": rows("Unnamed: 0,time,gpt", "{2},{0},{1}"),
    "pandas series": rows(",0"),
    "load first": rows("gpt,Time Stamp", "{1},{0}"),
    "load first, no header": rows("", "{1},{0}"),
    "a label": rows("timestamp,gpt,Remarks", "{},{},checked"),
    "one pool, typed": "time,value,pool\n{},10,café\n{},1500,cafe\u0301\n{},10,CAFÉ".format(*HOURS),
    "a numeric name": rows("Time,200"),
    "German": rows("Datum;Uhrzeit;Last", "14.03.2026;{};{}", ["0:00", "1:00", "2:00"], ["10,0", "1.500,0", "10"]),
    "date and time": rows("date,time,value", "2026-03-14,{},{}", ["00:00", "01:00", "02:00"]),
    "French": rows("heure;charge", "{};{}", loads=["10", "1\u202f500,0", "10"]),
    "thousands": rows("time,value", '{},"{}"', loads=["10.0", "1,500.0", "10"]),
    "tabs in UTF-16": rows("time\tvalue", "{}\t{}").replace("\n", "\r\n").encode("utf-16"),
    "titles": rows("Load, in March\n2026 report\nExported,2026-03-15\n\ntime,value\n,slots"),
    "a title, no header": rows("Load in March"),
    "empty rows": rows("time,value,", "{},{},\n,,\n  ") + ",\n",
    "newest first": rows("time,value", times=HOURS[::-1]),
    "year with slashes": clock("2026/03/14 0{}:00:00"),
    "day first": clock("14/03/2026 {}:00"),
    "month name": clock("14 Mar 2026 0{}:00"),
    "Kibana": clock("Mar 14, 2026 @ 0{}:00:00.000"),
    "Apache": clock("14/Mar/2026:0{}:30:00 +0030"),
    "BigQuery": clock("2026-03-14 0{}:00:00 UTC"),
    "digits": clock("202603140{}00"),
    "twelve hours": rows("time,value", times=["3/14/2026 12:00 AM", "3/14/2026 1:00 AM", "3/14/2026 2:00 AM"]),
    "nanoseconds": rows("time,value", times=[each * 10**9 for each in UNIX]),
    "JSON": rows("", '{{"status": 200, "time": 0.2, "@timestamp": "{}", "value": {}}}'),
    "JSON, another name": rows("", '{{"gpt": {1}, "created_at": {0}}}', times=UNIX),
    "Grafana, raw": rows('\ufeffsep=,\r\n"Time","sum(busy{a=""b""})"', times=[each * 1_000 for each in UNIX]),
    "Grafana, short": rows('"Time","gpt"', loads=["10", "1.50 K", "10"]),
    "Grafana, a unit": rows('"Time","gpt"', loads=["10 req/s", "1.50K req/s", "10 req/s"]),
    "Grafana, series as rows": rows("sep=;\nSeries;Time;Value", "gpt;{};{}"),
    "CloudWatch": rows(
        "Id,m1\nStatusCode,Complete\nMessages,\nFull label,eu-west-1:AWS/ELB RequestCount Sum 3600\nLabel,RequestCount",
        times=[each.replace("-", "/") + ":00" for each in HOURS],
    ),
}


@pytest.mark.parametrize("content", SAME_LOAD.values(), ids=SAME_LOAD)
def test_a_series_is_read_however_it_was_saved(read, content):
    """Each file holds the same three hours."""
    trace = read(content)
    assert (trace.step_s, trace.values) == (3_600, LOADS)
    assert trace.start_s == pytest.approx(START_S, abs=0.001)


def test_performance_monitor(read):
    """Its dates are US dates, its first sample is blank, its intervals jitter, and typeperf adds remarks."""
    times = ["03/04/2026 23:59:30.166", "03/04/2026 23:59:45.167", "03/05/2026 00:00:00.181"]
    header = "\n" + PDH + r',"\\WEB1\Web Service(_Total)\Current Connections"'
    remarks = "Exiting, please wait...\nThe command completed successfully.\n"
    trace = read(rows(header, '"{}","{}"', times, [" ", "7.000000", "9.500000"]) + remarks)
    assert trace.step_s == 15
    assert trace.values == pytest.approx([math.nan, 7, 9.5], nan_ok=True)
    assert trace.source == "2 samples and 1 without a value"

    two_counters = rows(header + r',"\\WEB1\Memory\Pages/sec"', '"{}","{}","3"', times)
    with pytest.raises(InvalidRequest, match=r"choose one of .*Current Connections, .*Pages/sec as the load"):
        read(two_counters)
    assert read(two_counters, column="2").values == LOADS


NIGHT = ["03/04/2026 23:00", "03/05/2026 00:00", "03/05/2026 01:00"]
AMBIGUOUS = {
    "Excel": (rows("time,value", times=[46085, 46085.041667, 46085.083333]), "time_format", "excel"),
    "Excel's clock": (rows("time;value", "{};{}", ["0,25", "0,291667", "0,333333"]), "time_format", "excel"),
    "day or month": (rows("time,value", times=NIGHT), "time_format", "month-first"),
    "a comma": (rows("time,value", '{},"{}"', loads=["10", "1,500", "10"]), "decimal_mark", "point"),
    "a point": (rows("time;value", "{};{}", loads=["10", "1.500", "10"]), "decimal_mark", "comma"),
    "two times": (rows("start,end,value", "{0},{0},{1}"), "time_column", "Start"),
    "no time": (rows("minute,gpt,value", "{0},1,{1}", times=[0, 60, 120]), "time_column", "minute"),
    "two loads": (rows("time,gpt,tts", "{},{},{}"), "column", "gpt"),
    "one name twice": (rows("time,value,value", "{},{},{}"), "column", "2"),
}


@pytest.mark.parametrize(("content", "option", "value"), AMBIGUOUS.values(), ids=AMBIGUOUS)
def test_an_ambiguous_file_names_the_option_that_settles_it(read, content, option, value):
    """Without the option it is refused, and with it the load is right."""
    with pytest.raises(InvalidRequest, match=r"load\.csv:\d+: .*--" + option.replace("_", "-")):
        read(content)
    trace = read(content, **{option: value})
    assert (trace.step_s, trace.values) == (3_600, LOADS)


REFUSED = {
    "an index for a time": (rows(",value", times=[0, 1, 2]), '1: no column is named "time"'),
    "row numbers for a time": (rows("n,value", times=[1, 2, 3]), '1: no column is named "time"'),
    "a finer unit than Unix time": (rows("time_ms,value", times=UNIX), "2: .*Unix time in seconds.*rename"),
    "a status for a time": (rows("", '{{"status": 200, "size": {1}}}'), '2: no column is named "time"'),
    "a status for a load": (rows("time,status", loads=[200, 200, 404]), "1: choose one of status"),
    "samples with gaps": (rows("t,a,b", "{},{},{}", times=[0, 60, 180]), "1: choose one of a, b"),
    "a bad first load": (rows("t,gpt", times=[0, 7, 30], loads=["#DIV/0!", 1, 2]), "2: invalid load '#DIV/0!'"),
    "a total": (rows("time,value") + "Total,1520", "5: invalid time 'Total'.*delete rows"),
    "no such day": (rows("", times=["2026-02-30", *HOURS[1:]]), "2: invalid time '2026-02-30'"),
    "both orders": (rows("time,value", times=["13/03/2026", "03/14/2026", "03/15/2026"]), "3: invalid time"),
    "no date": (rows("time,value", times=["00:00", "01:00", "02:00"]), "2: .*add its date"),
    "rounded times": (rows("time,user", times=["1.77345E+12"] * 3), "2: .*has lost digits"),
    "two units": (rows("Time,gpt", loads=["900 ms", "1.5 s", "1 s"]), "3: .*Formatted data"),
    "two decimal marks": (rows("time;value", "{};{}", loads=["1.5", "1,5", "1"]), "3: .*same decimal mark"),
    "an unquoted comma": (rows("time,value", loads=["1", "1,5", "1"]), "3: expected 2 columns.*quote"),
    "two series": (rows("Series;Time;Value", "s{2};{0};{1}"), "3: .*second series, 's1'"),
    "a repeated hour": (rows("time,value", times=[*HOURS[:2], HOURS[1]]), "4: .*in UTC if the clocks changed"),
    "a comma in JSON": ('{"time": 0}\n{"time": 5,}', "2: .*trailing comma"),
    "a JSON array": ('[\n{"time": 0},\n{"time": 5}\n]', "1: .*converts an array"),
}


@pytest.mark.parametrize(("content", "error"), REFUSED.values(), ids=REFUSED)
def test_a_file_that_cannot_be_read_rightly_is_refused(read, content, error):
    """The message names the line and the cause."""
    with pytest.raises(InvalidRequest, match=r"load\.csv:" + error):
        read(content)


def test_dates_within_one_day_need_no_order(read):
    """Either order gives the same load."""
    assert read(clock("03/04/2026 0{}:00")).values == LOADS


@pytest.mark.parametrize("field", ["@timestamp", "ts", "receivedAt"])
def test_a_log_is_timed_by_its_time_field(read, field):
    """The status code comes first, and is neither the time nor the load."""
    times = ["2026-03-04T00:00:00Z", "2026-03-04T02:00:00Z", "2026-03-04T05:00:00Z"]
    trace = read("".join(f'{{"status": 200, "{field}": "{time}"}}\n' for time in times))
    assert trace.source == "3 requests of 2 s each"
    assert trace.duration_s == 5 * 3_600 + 5


def test_a_busy_log_with_whole_seconds_is_no_series(read):
    """Every second occurs in it."""
    text = "time,path,size\n" + "".join(f"{START_S + row // 3},/a,{row}\n" for row in range(30))
    assert read(text).source == "30 requests of 2 s each"


def test_finer_samples_keep_their_peak_and_its_length(read):
    """Five-minute samples are followed by one-minute samples."""
    trace = read(rows("time_min,value", times=[0, 5, 10, 15, 16, 17], loads=[5, 5, 6, 5, 900, 5]))
    assert trace.step_s == 60
    assert trace.values == [5] * 10 + [6] * 5 + [5, 900, 5]


def test_the_highest_sample_of_a_step_counts(read):
    """Neither a later sample nor a gap replaces it."""
    trace = read(rows("time,value", times=[0, 0.1, 0.2, 0.3, 1], loads=[1, 900, 1, "", 2]))
    assert trace.values == [900, 2]


@pytest.mark.parametrize("output", ["table", "json"])
def test_simulate_says_what_it_read(tmp_path, capsys, output):
    """It passes the options on, names the columns beside any output, and warns about a unit."""
    path = tmp_path / "load.csv"
    times = ["03/04/2026 23:59", "04/04/2026 00:00", "04/04/2026 00:01"]
    path.write_text(rows("from;to;gpt;tts", "{0};{0};{1} req/s;1", times, ["1", "1,500", "1"]))
    options = ["--time-column", "from", "--column", "gpt", "--time-format", "day-first", "--decimal-mark", "comma"]
    assert main.run(["scale", "simulate", str(path), "--policy", "hpa", "-o", output, *options]) == 0
    printed = capsys.readouterr()
    said = printed.out if output == "table" else printed.err
    assert "3 samples over 3m" in said
    assert "Time: column 'from', as day-first dates. Load: column 'gpt'." in said
    assert "values in 'req/s' are taken as busy slots" in printed.err


@pytest.mark.parametrize("name", ["minute", "day", "seconds"])
@pytest.mark.parametrize("per_second", [1, 1_000])
def test_a_name_does_not_override_unix_time(read, name, per_second):
    """The name says how the rows were grouped."""
    trace = read(rows(f"{name},value", times=[each * per_second for each in UNIX]))
    assert (trace.start_s, trace.step_s, trace.values) == (START_S, 3_600, LOADS)


@pytest.mark.parametrize("header", ["seconds,value", "elapsed,value", "x,load", "seconds,gpt"])
def test_the_first_of_two_columns_is_the_time(read, header):
    """One name is enough to tell the two apart."""
    trace = read(rows(header, times=[0, 60, 120]))
    assert (trace.step_s, trace.values) == (60, LOADS)


IRREGULAR = [0, 7, 30, 31]
UNCLEAR_LOADS = {
    "a code": rows("time,code", times=IRREGULAR, loads=[200, 200, 200, 500]),
    "a duration": rows("time,response_time", times=IRREGULAR, loads=[200, 200, 200, 500]),
    "two numbers": rows("time,gpt,other", "{},{},{}", IRREGULAR, [1, 5, 2, 4]),
    "two pools": rows("time,pool,count", "{},{}", [0, 0, 1, 1], ["gpt,5", "tts,2", "gpt,6", "tts,2"]),
    "two steady pools": rows("time,pool,count", "{},{}", [0, 0, 1, 1], ["gpt,5", "tts,5"] * 2),
}


@pytest.mark.parametrize("content", UNCLEAR_LOADS.values(), ids=UNCLEAR_LOADS)
def test_numbers_that_may_be_loads_or_describe_requests_are_refused(read, content):
    """The message names both options."""
    with pytest.raises(InvalidRequest, match=r"--column.*--requests"):
        read(content)
    assert read(content, is_request_log=True).source == "4 requests of 2 s each"


def test_two_columns_are_a_series(read):
    """That holds at irregular times, and for regular samples of a pool named "code"."""
    assert read(rows("time,gpt", times=IRREGULAR, loads=[1, 5, 2, 4])).peak == 5
    assert read(rows("time,code")).values == LOADS


def test_coarse_samples_last_until_the_next(read):
    """Four hourly samples are followed by ten of a minute."""
    trace = read(rows("time_min,value", times=[0, 60, 120, 180, *range(240, 250)], loads=[5] * 4 + [9] * 10))
    assert trace.values == [5] * 240 + [9] * 10
    assert trace.source == "14 samples"


def test_the_summary_counts_inferred_gaps(read):
    """Two rows in succession are missing."""
    trace = read(rows("time_min,value", times=[0, 1, 2, 5, 6], loads=[1] * 5))
    assert trace.values == pytest.approx([1, 1, 1, math.nan, math.nan, 1, 1], nan_ok=True)
    assert trace.source == "5 samples (1 gap inferred from missing rows)"


def test_simulate_takes_small_times_as_milliseconds(tmp_path, capsys):
    """The option --time-ms sets the time format."""
    path = tmp_path / "load.csv"
    path.write_text(rows("time,value", times=[0, 60_000, 120_000], loads=[1, 2, 1]))
    assert main.run(["scale", "simulate", str(path), "--policy", "hpa", "--time-ms"]) == 0
    assert "3 samples over 3m" in capsys.readouterr().out
