// What functions and aggregations are for: arguments and a sentence. v: instant vector, r: range vector, n: number, s: string.

const HELP = `
abs(v): the value without its sign
absent(v): 1 when the vector is empty, nothing otherwise; for alerts on series that are gone
absent_over_time(r): 1 when the range has no samples at all, nothing otherwise
acos(v), asin(v), atan(v), cos(v), sin(v), tan(v): trigonometry, in radians
acosh(v), asinh(v), atanh(v), cosh(v), sinh(v), tanh(v): hyperbolic functions
avg(v): the mean of a group
avg_over_time(r): the mean of each series in the range
bottomk(n, v): the n smallest series of each group
ceil(v): rounded up to a whole number
changes(r): how often the value changed
clamp(v, n, n): limited to a minimum and a maximum
clamp_max(v, n): not above a maximum
clamp_min(v, n): not below a minimum
count(v): how many series a group has
count_over_time(r): how many samples each series has in the range
count_values(s, v): how many series have each value; the label is called s
day_of_month(v), day_of_week(v), day_of_year(v), days_in_month(v): parts of the date in UTC; 0 is Sunday
deg(v): radians as degrees
delta(r): last minus first value of a gauge, extrapolated to the range
deriv(r): slope of a gauge a second, by linear regression
double_exponential_smoothing(r, n, n): a smoothed gauge that follows its trend
end(), start(), step(), range(): of the query, in seconds
exp(v): e to the power of the value
first_over_time(r): the oldest sample in the range
floor(v): rounded down to a whole number
group(v): 1 for each group
histogram_avg(v): mean of what a native histogram observed
histogram_count(v): how many observations a native histogram has
histogram_fraction(n, n, v): which share of observations lies between two bounds
histogram_quantile(n, v): a quantile (0.95) from buckets; take a rate of them first
histogram_quantiles(v, s, n, n): several quantiles at once; the label is called s
histogram_stddev(v), histogram_stdvar(v): spread of what a native histogram observed
histogram_sum(v): sum of what a native histogram observed
hour(v), minute(v), month(v), year(v): parts of the time in UTC
idelta(r): difference of the last two samples
increase(r): by how much a counter rose in the range, restarts allowed for
info(v, v): adds labels of info series such as target_info
integral(r): area below the value in the range
irate(r): increase of a counter a second between the last two samples
label_join(v, s, s, s): a label out of several, joined by a separator
label_replace(v, s, s, s, s): target label, replacement, source label, expression: a label made from another
last_over_time(r): the newest sample in the range
limitk(n, v): any n series of each group
limit_ratio(n, v): about that share of the series
ln(v), log2(v), log10(v): logarithms
mad_over_time(r): median absolute deviation in the range
max(v), min(v): the largest or smallest value of a group
max_of(n, n), min_of(n, n): the larger or smaller of two numbers
max_over_time(r), min_over_time(r): the largest or smallest value in the range
pi(): 3.14159…
predict_linear(r, n): the gauge in n seconds, by linear regression
present_over_time(r): 1 for each series that has samples in the range
quantile(n, v): a quantile over the series of a group
quantile_over_time(n, r): a quantile of each series in the range
rad(v): degrees as radians
rate(r): increase of a counter a second, restarts allowed for
resets(r): the number of counter resets
round(v, n): rounded to a multiple of n, 1 if left out
scalar(v): the only series as a number; NaN when there are none or several
sgn(v): 1, 0 or -1 by the sign
sort(v), sort_desc(v): by value, in tables only
sort_by_label(v, s), sort_by_label_desc(v, s): by labels, in tables only
sqrt(v): square root
start_timestamp(v): when a series' count began, Unix seconds
stddev(v), stdvar(v): spread over the series of a group
stddev_over_time(r), stdvar_over_time(r): spread of each series in the range
sum(v): the sum of a group
sum_over_time(r): the sum of each series in the range
time(): the time of evaluation, Unix seconds
timestamp(v): when the samples were taken, Unix seconds
topk(n, v): the n largest series of each group
ts_of_first_over_time(r), ts_of_last_over_time(r), ts_of_max_over_time(r), ts_of_min_over_time(r): when that sample was taken
vector(n): a number as a vector without labels
by(labels): the groups are made by these labels alone
without(labels): the groups are made by all labels but these
on(labels): series of both sides match when these labels agree
ignoring(labels): series of both sides match when all other labels agree
group_left(labels), group_right(labels): many to one: the labels are taken from the side of the one
offset: as it was so long before
bool: 0 or 1 instead of filtering
and: series of the left that the right has too
or: the left, and what only the right has
unless: series of the left that the right does not have
atan2: angle of two values, in radians
`;

const LINES = HELP.trim().split("\n").map((line) => /^(.*?): (.*)$/.exec(line).slice(1));
const TYPES = { v: "vector", r: "range[5m]", n: "number", s: "\"text\"" };

/** By name: [with its arguments, what it is for]. */
export const FUNCTION_HELP = new Map(LINES.flatMap(([names, text]) => names.split(/, (?![^(]*\))/).map((name) => {
  const shown = name.replace(/\(([^)]*)\)/, (_, args) => `(${args.split(", ").map((arg) => TYPES[arg] ?? arg).join(", ")})`);
  return [name.replace(/\(.*/, ""), [shown, text]];
})));
