"""Eight queries derived from TPC-H, with its validation parameters: for `dask.dataframe`, and in SQL for the check.

A query takes a function that reads a table, and returns a pandas frame with the columns and the order of its SQL.
"""

from __future__ import annotations

from collections.abc import Callable

import dask.dataframe as dd
import pandas as pd

Read = Callable[[str], dd.DataFrame]


def _during(dates: dd.Series, first: str, months: int) -> dd.Series:
    start = pd.Timestamp(first)
    return (dates >= start) & (dates < start + pd.DateOffset(months=months))


def _with_revenue(items: dd.DataFrame) -> dd.DataFrame:
    return items.assign(revenue=items.l_extendedprice * (1 - items.l_discount))


def pricing_summary(read: Read) -> pd.DataFrame:
    items = read("lineitem")
    items = _with_revenue(items[items.l_shipdate <= pd.Timestamp("1998-09-02")])
    items = items.assign(charge=items.revenue * (1 + items.l_tax))
    summary = items.groupby(["l_returnflag", "l_linestatus"]).agg(
        sum_qty=("l_quantity", "sum"),
        sum_base_price=("l_extendedprice", "sum"),
        sum_disc_price=("revenue", "sum"),
        sum_charge=("charge", "sum"),
        avg_qty=("l_quantity", "mean"),
        avg_price=("l_extendedprice", "mean"),
        avg_disc=("l_discount", "mean"),
        count_order=("l_quantity", "count"),
    )
    return summary.compute().sort_index().reset_index()


def shipping_priority(read: Read) -> pd.DataFrame:
    customers = read("customer")
    orders = read("orders")
    items = read("lineitem")
    day = pd.Timestamp("1995-03-15")
    customers = customers[customers.c_mktsegment == "BUILDING"]
    orders = orders[orders.o_orderdate < day].merge(customers, left_on="o_custkey", right_on="c_custkey")
    items = _with_revenue(items[items.l_shipdate > day].merge(orders, left_on="l_orderkey", right_on="o_orderkey"))
    revenues = items.groupby(["l_orderkey", "o_orderdate", "o_shippriority"]).revenue.sum().reset_index()
    return revenues.nlargest(10, "revenue").compute()


def order_priority(read: Read) -> pd.DataFrame:
    orders = read("orders")
    items = read("lineitem")
    late = items[items.l_commitdate < items.l_receiptdate][["l_orderkey"]].drop_duplicates()
    orders = orders[_during(orders.o_orderdate, "1993-07-01", 3)]
    orders = orders.merge(late, left_on="o_orderkey", right_on="l_orderkey")
    return orders.groupby("o_orderpriority").o_orderkey.count().compute().sort_index().reset_index(name="order_count")


def local_supplier_volume(read: Read) -> pd.DataFrame:
    regions = read("region")
    orders = read("orders")
    nations = read("nation").merge(regions[regions.r_name == "ASIA"], left_on="n_regionkey", right_on="r_regionkey")
    customers = read("customer").merge(nations, left_on="c_nationkey", right_on="n_nationkey")
    orders = orders[_during(orders.o_orderdate, "1994-01-01", 12)]
    orders = orders.merge(customers, left_on="o_custkey", right_on="c_custkey")
    items = read("lineitem").merge(orders, left_on="l_orderkey", right_on="o_orderkey")
    items = items.merge(read("supplier"), left_on=["l_suppkey", "c_nationkey"], right_on=["s_suppkey", "s_nationkey"])
    return _with_revenue(items).groupby("n_name").revenue.sum().compute().sort_values(ascending=False).reset_index()


def revenue_change(read: Read) -> pd.DataFrame:
    items = read("lineitem")
    discounted = (items.l_discount >= 0.05) & (items.l_discount <= 0.07)
    items = items[_during(items.l_shipdate, "1994-01-01", 12) & discounted & (items.l_quantity < 24)]
    return pd.DataFrame({"revenue": [(items.l_extendedprice * items.l_discount).sum().compute()]})


def returned_items(read: Read) -> pd.DataFrame:
    orders = read("orders")
    items = read("lineitem")
    orders = orders[_during(orders.o_orderdate, "1993-10-01", 3)]
    items = items[items.l_returnflag == "R"].merge(orders, left_on="l_orderkey", right_on="o_orderkey")
    items = items.merge(read("customer"), left_on="o_custkey", right_on="c_custkey")
    items = _with_revenue(items.merge(read("nation"), left_on="c_nationkey", right_on="n_nationkey"))
    customer = ["c_custkey", "c_name", "c_acctbal", "c_phone", "n_name", "c_address", "c_comment"]
    return items.groupby(customer).revenue.sum().reset_index().nlargest(20, "revenue").compute()


def shipping_modes(read: Read) -> pd.DataFrame:
    items = read("lineitem")
    late = (items.l_shipdate < items.l_commitdate) & (items.l_commitdate < items.l_receiptdate)
    items = items[items.l_shipmode.isin(["MAIL", "SHIP"]) & late & _during(items.l_receiptdate, "1994-01-01", 12)]
    items = items.merge(read("orders"), left_on="l_orderkey", right_on="o_orderkey")
    high = items.o_orderpriority.isin(["1-URGENT", "2-HIGH"]).astype("int64")
    items = items.assign(high_lines=high, low_lines=1 - high)
    return items.groupby("l_shipmode")[["high_lines", "low_lines"]].sum().compute().sort_index().reset_index()


def promotion_effect(read: Read) -> pd.DataFrame:
    items = read("lineitem")
    items = items[_during(items.l_shipdate, "1995-09-01", 1)]
    items = _with_revenue(items.merge(read("part"), left_on="l_partkey", right_on="p_partkey"))
    promoted = items.revenue.where(items.p_type.str.startswith("PROMO"), 0)
    return pd.DataFrame({"promo_revenue": [(100 * promoted.sum() / items.revenue.sum()).compute()]})


_REVENUE = "l_extendedprice * (1 - l_discount)"
QUERIES: dict[int, tuple[Callable[[Read], pd.DataFrame], str]] = {
    1: (pricing_summary, f"""
        select l_returnflag, l_linestatus, sum(l_quantity) sum_qty, sum(l_extendedprice) sum_base_price,
            sum({_REVENUE}) sum_disc_price, sum({_REVENUE} * (1 + l_tax)) sum_charge, avg(l_quantity) avg_qty,
            avg(l_extendedprice) avg_price, avg(l_discount) avg_disc, count(*) count_order
        from lineitem where l_shipdate <= date '1998-12-01' - interval 90 day
        group by all order by l_returnflag, l_linestatus"""),
    3: (shipping_priority, f"""
        select l_orderkey, o_orderdate, o_shippriority, sum({_REVENUE}) revenue
        from customer join orders on c_custkey = o_custkey join lineitem on l_orderkey = o_orderkey
        where c_mktsegment = 'BUILDING' and o_orderdate < date '1995-03-15' and l_shipdate > date '1995-03-15'
        group by all order by revenue desc limit 10"""),
    4: (order_priority, """
        select o_orderpriority, count(*) order_count from orders
        where o_orderdate >= date '1993-07-01' and o_orderdate < date '1993-10-01'
            and exists (select 1 from lineitem where l_orderkey = o_orderkey and l_commitdate < l_receiptdate)
        group by all order by o_orderpriority"""),
    5: (local_supplier_volume, f"""
        select n_name, sum({_REVENUE}) revenue
        from customer join orders on c_custkey = o_custkey join lineitem on l_orderkey = o_orderkey
            join supplier on l_suppkey = s_suppkey and c_nationkey = s_nationkey
            join nation on s_nationkey = n_nationkey join region on n_regionkey = r_regionkey
        where r_name = 'ASIA' and year(o_orderdate) = 1994
        group by all order by revenue desc"""),
    6: (revenue_change, """
        select sum(l_extendedprice * l_discount) revenue from lineitem
        where year(l_shipdate) = 1994 and round(100 * l_discount) between 5 and 7 and l_quantity < 24"""),
    10: (returned_items, f"""
        select c_custkey, c_name, c_acctbal, c_phone, n_name, c_address, c_comment, sum({_REVENUE}) revenue
        from customer join orders on c_custkey = o_custkey join lineitem on l_orderkey = o_orderkey
            join nation on c_nationkey = n_nationkey
        where o_orderdate >= date '1993-10-01' and o_orderdate < date '1994-01-01' and l_returnflag = 'R'
        group by all order by revenue desc limit 20"""),
    12: (shipping_modes, """
        select l_shipmode, count(*) filter (o_orderpriority in ('1-URGENT', '2-HIGH')) high_lines,
            count(*) filter (o_orderpriority not in ('1-URGENT', '2-HIGH')) low_lines
        from orders join lineitem on o_orderkey = l_orderkey
        where l_shipmode in ('MAIL', 'SHIP') and l_commitdate < l_receiptdate and l_shipdate < l_commitdate
            and year(l_receiptdate) = 1994
        group by all order by l_shipmode"""),
    14: (promotion_effect, f"""
        select 100 * sum({_REVENUE}) filter (p_type like 'PROMO%') / sum({_REVENUE}) promo_revenue
        from lineitem join part on l_partkey = p_partkey
        where l_shipdate >= date '1995-09-01' and l_shipdate < date '1995-10-01'"""),
}  # fmt: skip
